//! Replaces the authority of a cluster so that at no time a node refuses another one or the operator. Pure, except that
//! it makes keys.
//!
//! ```text
//!             asked for, or the authority ends within a year
//!  at rest ──────► a second authority exists; brokers are to trust both
//!                      │ every node does
//!                      ▼
//!                  the second one signs; certificates are issued anew, and both are trusted
//!                      │ every node uses the new certificate
//!                      ▼
//!  at rest ◄────── the former one is trusted no more
//! ```
//!
//! Kubelets deliver files at different times, so each step waits until every node reports the files of the last one
//! ([`covey_contract::tls`]). If the Secret of the authority is lost, the new authority is introduced in the same order;
//! only the operator cannot reach brokers then until they trust the new one, if it has no certificate of the former one.

use covey_contract::names;
use jiff::Timestamp;

use crate::peer_ca::{Authority, Error, Leaf, certificates, has_issued, is_usable, seconds_left};

/// Days before its end at which an authority is replaced. Certificates are valid for as long, so that none outlives it.
const REPLACE_BEFORE_DAYS: i64 = 365;
/// Number of former authorities that are trusted at most. There is more than one only if Secrets were deleted meanwhile.
const FORMER: usize = 3;

/// The authority of a cluster and the certificates in use.
#[derive(Debug)]
pub struct Certificates {
    /// The authority that signs.
    pub authority: Authority,
    /// The authority that will sign once every node trusts it.
    pub next: Option<Authority>,
    /// The certificate that the brokers share; empty texts if there is none yet.
    pub brokers: Leaf,
    /// The authorities that the brokers trust, as PEM.
    pub trusted: String,
    /// The operator's own certificate.
    pub operator: Option<Leaf>,
}

/// What a rotation waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Until every node trusts the new authority.
    TrustNew,
    /// Until every node uses a certificate of the new authority.
    ReplaceCertificates,
}

impl Phase {
    /// Returns the name of the phase in the status.
    pub fn text(self) -> &'static str {
        match self {
            Self::TrustNew => "TrustNew",
            Self::ReplaceCertificates => "ReplaceCertificates",
        }
    }
}

impl Certificates {
    /// Takes the steps that are possible now, and renews certificates. `in_use` says whether every node uses `brokers` and
    /// `trusted` as they are, and `asked` whether somebody wants a new authority.
    ///
    /// # Errors
    /// If a key or certificate cannot be created.
    pub fn advance(&mut self, cluster_uid: &str, in_use: bool, asked: bool, now: Timestamp) -> Result<(), Error> {
        if let Some(next) = self.next.take_if(|next| in_use && has(&self.trusted, next)) {
            self.authority = next;
        }
        let uri = names::broker_uri(cluster_uid);
        let is_trusted = in_use && has(&self.trusted, &self.authority);
        let is_current = self.authority.vouches_for(&self.brokers.certificate, &uri, now);
        let own = self.authority.certificate();
        let is_former =
            |one: &String| !has(one, &self.authority) && !self.next.as_ref().is_some_and(|next| has(one, next));
        let mut former: Vec<String> = certificates(&self.trusted).filter(is_former).collect();
        let is_due = asked || seconds_left(own, now) < REPLACE_BEFORE_DAYS * 86_400;
        if is_due && is_current && former.is_empty() && self.next.is_none() {
            self.next = Some(Authority::generate(cluster_uid, now)?);
        }
        // The issuer of the brokers' certificate stays, however often Secrets are deleted or restored.
        former.sort_by_key(|one| !has_issued(one, &self.brokers.certificate));
        former.truncate(if is_current && in_use { 0 } else { FORMER });
        let signing = [&self.authority].into_iter().chain(&self.next).map(|one| one.certificate().to_owned());
        self.trusted = signing.chain(former).collect();
        // A certificate of a former authority serves until every node trusts the present one.
        let is_accepted = |leaf: &Leaf, uri: &str| {
            is_usable(&leaf.certificate, uri, now)
                && certificates(&self.trusted).any(|one| has_issued(&one, &leaf.certificate))
                && (!is_trusted || has_issued(own, &leaf.certificate))
        };
        if !is_current && (is_trusted || !is_accepted(&self.brokers, &uri)) {
            self.brokers = self.authority.issue_broker(cluster_uid, now)?;
        }
        if !self.operator.as_ref().is_some_and(|leaf| is_accepted(leaf, &names::operator_uri(cluster_uid))) {
            self.operator = Some(self.authority.issue_operator(cluster_uid, now)?);
        }
        Ok(())
    }

    /// Returns what the rotation waits for, or `None` if there is none.
    pub fn phase(&self) -> Option<Phase> {
        if certificates(&self.trusted).nth(1).is_none() {
            None
        } else if has_issued(self.authority.certificate(), &self.brokers.certificate) && self.next.is_none() {
            Some(Phase::ReplaceCertificates)
        } else {
            Some(Phase::TrustNew)
        }
    }
}

fn has(bundle: &str, authority: &Authority) -> bool {
    bundle.contains(authority.certificate().trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "u-1";

    fn now() -> Timestamp {
        "2026-06-01T12:00:00Z".parse().unwrap()
    }

    /// The files that a node has: a certificate, and what it trusts.
    type Files = (String, String);

    /// A cluster whose nodes get their files late and one by one.
    struct Cluster {
        certificates: Certificates,
        nodes: Vec<Files>,
        now: Timestamp,
    }

    fn accepts(trusted: &str, leaf: &str) -> bool {
        certificates(trusted).any(|one| has_issued(&one, leaf))
    }

    impl Cluster {
        fn new() -> Self {
            let nothing = Leaf { certificate: String::new(), key: String::new() };
            let authority = Authority::generate(UID, now()).unwrap();
            let certificates =
                Certificates { authority, next: None, brokers: nothing, trusted: String::new(), operator: None };
            let mut cluster = Self { certificates, nodes: vec![], now: now() };
            cluster.pass(false);
            cluster.nodes = vec![cluster.files(); 3];
            cluster
        }

        fn files(&self) -> Files {
            (self.certificates.brokers.certificate.clone(), self.certificates.trusted.clone())
        }

        fn deliver(&mut self, node: usize) {
            self.nodes[node] = self.files();
        }

        fn pass(&mut self, asked: bool) {
            let files = self.files();
            // A node that refuses the operator, or that the operator refuses, reports nothing.
            let operator = self.certificates.operator.as_ref().map(|leaf| leaf.certificate.as_str());
            let is_reached = accepts(&files.1, &files.0) && operator.is_some_and(|leaf| accepts(&files.1, leaf));
            let in_use = is_reached && !self.nodes.is_empty() && self.nodes.iter().all(|node| *node == files);
            self.certificates.advance(UID, in_use, asked, self.now).unwrap();
        }

        /// Every node must accept the certificate of every other one and of the operator.
        fn assert_all_accept(&self, when: &str) {
            let operator = &self.certificates.operator.as_ref().unwrap().certificate;
            for (number, (certificate, trusted)) in self.nodes.iter().enumerate() {
                assert!(accepts(trusted, operator), "{when}: node {number} refuses the operator");
                assert!(accepts(&self.certificates.trusted, certificate), "{when}: the operator refuses node {number}");
                for (other, _) in &self.nodes {
                    assert!(accepts(trusted, other), "{when}: node {number} refuses another one");
                }
            }
        }
    }

    /// Lets passes and deliveries happen in an order that `seed` decides, until the rotation is over.
    fn rotate(cluster: &mut Cluster, mut seed: u32, restarts: bool) {
        for step in 0..200 {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            match (seed >> 16) % 5 {
                node @ 0..3 => cluster.deliver(node as usize),
                3 if restarts => cluster.certificates.operator = None,
                _ => {}
            }
            cluster.pass(false);
            cluster.assert_all_accept(&format!("seed {seed}, step {step}"));
        }
        assert_eq!(cluster.certificates.phase(), None);
        assert_eq!(cluster.certificates.trusted.trim(), cluster.certificates.authority.certificate().trim());
    }

    #[test]
    fn in_no_order_of_deliveries_a_node_refuses_another_one_or_the_operator() {
        for seed in 0..12 {
            let mut cluster = Cluster::new();
            let first = cluster.certificates.authority.certificate().to_owned();
            cluster.pass(true);
            assert_eq!(cluster.certificates.phase(), Some(Phase::TrustNew));
            rotate(&mut cluster, seed, true);
            assert!(
                !cluster.certificates.trusted.contains(first.trim()),
                "a stolen key of the former one is worth nothing"
            );
        }
    }

    #[test]
    fn an_authority_whose_secret_was_lost_is_replaced_in_the_same_order() {
        for seed in 0..6 {
            let mut cluster = Cluster::new();
            cluster.certificates.authority = Authority::generate(UID, now()).unwrap();
            cluster.pass(false);
            assert_eq!(cluster.certificates.phase(), Some(Phase::TrustNew));
            rotate(&mut cluster, seed, false);
        }
    }

    #[test]
    fn the_operator_reaches_the_nodes_again_after_both_secrets_were_lost() {
        let mut cluster = Cluster::new();
        cluster.certificates = Certificates { operator: cluster.certificates.operator, ..Cluster::new().certificates };
        cluster.pass(false);
        cluster.nodes = vec![cluster.files(); 3];
        rotate(&mut cluster, 0, false);
    }

    #[test]
    fn the_issuer_of_the_certificate_in_use_stays_trusted_however_the_authority_is_lost_or_restored() {
        for is_restored_during_rotation in [false, true] {
            let mut cluster = Cluster::new();
            let generate = || Authority::generate(UID, now()).unwrap();
            for _ in 0..=FORMER {
                cluster.certificates.authority = generate();
                cluster.certificates.next = is_restored_during_rotation.then(generate);
                cluster.pass(false);
            }
            rotate(&mut cluster, 0, false);
        }
    }

    #[test]
    fn an_authority_is_replaced_a_year_before_its_end_and_certificates_30_days_before_theirs() {
        let mut cluster = Cluster::new();
        let after = |days: i64| Timestamp::from_second(now().as_second() + days * 86_400).unwrap();
        let first = cluster.files();
        for days in [0, 300, 334] {
            cluster.now = after(days);
            cluster.pass(false);
            assert_eq!(cluster.files(), first, "{days}");
        }
        cluster.now = after(337);
        cluster.pass(false);
        assert!(cluster.files().0 != first.0 && cluster.files().1 == first.1, "the same authority");
        cluster.now = after(9 * 365 + 30);
        // The certificate ended long ago in this test.
        cluster.pass(false);
        cluster.nodes = vec![cluster.files(); 3];
        cluster.pass(false);
        assert_eq!(cluster.certificates.phase(), Some(Phase::TrustNew));
    }

    #[test]
    fn a_node_that_reports_nothing_holds_the_rotation() {
        let mut cluster = Cluster::new();
        cluster.pass(true);
        cluster.deliver(0);
        cluster.deliver(1);
        let waiting = cluster.files();
        for _ in 0..5 {
            cluster.pass(true);
        }
        assert_eq!(cluster.files(), waiting);
        cluster.deliver(2);
        cluster.pass(true);
        assert_eq!(cluster.certificates.phase(), Some(Phase::ReplaceCertificates));
    }
}
