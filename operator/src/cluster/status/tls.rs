//! Condition TlsReady, and the certificates that listeners present.

use std::collections::BTreeMap;

use covey_contract::proto::{ListenerCertificate, StatusReply};
use covey_crds::PresentedCertificate;
use covey_crds::condition::{self, reason};
use jiff::Timestamp;

use super::Observed;
use crate::conditions::Draft;

/// Returns the certificates that a node presents.
pub(super) fn presented(report: &StatusReply) -> Vec<PresentedCertificate> {
    let present = |certificate: &ListenerCertificate| PresentedCertificate {
        listener: certificate.listener.clone(),
        sha256: certificate.sha256.clone(),
        expires: Timestamp::from_second(certificate.not_after).map(|time| time.to_string()).unwrap_or_default(),
    };
    report.listener_certificates.iter().filter(|certificate| !certificate.sha256.is_empty()).map(present).collect()
}

/// Condition TlsReady. `None` if no listener has TLS.
pub(super) fn ready(observed: &Observed<'_>) -> Option<Draft> {
    let secrets: BTreeMap<&str, String> = observed
        .cluster
        .spec
        .listeners
        .iter()
        .filter_map(|listener| Some((listener.name.as_str(), listener.tls.as_ref()?.secret_names().join(", "))))
        .collect();
    if secrets.is_empty() {
        return None;
    }
    // By problem, because all nodes usually have the same one.
    let mut problems = BTreeMap::<_, Vec<&str>>::new();
    for (node, report) in observed.nodes.iter().filter_map(|node| Some((node, node.report.as_ref()?))) {
        for ListenerCertificate { listener, sha256, problem, .. } in &report.listener_certificates {
            // A node whose pod is not replaced yet reports listeners that the spec no longer has.
            if let Some(secret) = secrets.get(listener.as_str())
                && !problem.is_empty()
            {
                problems.entry((listener, problem, sha256.is_empty(), secret.as_str())).or_default().push(&node.name);
            }
        }
    }
    let sentence = |((listener, problem, is_refusing, secret), nodes): ((&String, &String, bool, &str), Vec<&str>)| {
        let effect = if is_refusing { "clients are refused" } else { "the broker keeps what it has loaded" };
        format!("listener {listener} on {}: {problem}; {effect}; check Secret {secret}", nodes.join(", "))
    };
    let sentences: Vec<String> = problems.into_iter().map(sentence).collect();
    Some(if sentences.is_empty() {
        let message = "every listener with TLS presents the certificate of its Secret";
        Draft::new(condition::TLS_READY, Some(true), reason::CERTIFICATES_LOADED, message)
    } else {
        Draft::new(condition::TLS_READY, Some(false), reason::CERTIFICATE_UNUSABLE, sentences.join("; "))
    })
}
