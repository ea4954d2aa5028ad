//! Step *certificates* of a pass: keeps the cluster's peer authority and its certificates in their Secrets.
//!
//! The reconcile calls [`ensure`] before it connects to any node. [`crate::rotation`] decides what is issued, and when an
//! authority is replaced; this file reads and writes. `<name>-peer-ca` is written only if nobody has changed it since it was
//! read: an authority must not be lost while nodes trust only that one.

use covey_contract::{names, tls};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::{Api, Client, ResourceExt as _};

use super::apply;
use super::build;
use super::dereference::Inputs;
use super::ownership::{Ownership, Taken, ownership_of};
use super::validate::Basics;
use crate::admin::Credentials;
use crate::context::{Context, Memory};
use crate::peer_ca::{self, Authority, Leaf, not_after};
use crate::rotation::{Certificates, Phase};

/// Why the certificates could not be ensured.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Apply(#[from] apply::Error),
    #[error("failed to read Secret {name}: {source}")]
    Read { name: String, source: Box<kube::Error> },
    #[error("Secret {name} holds no usable certificate authority: {source}; delete it to get a new one")]
    Unusable { name: String, source: peer_ca::Error },
    #[error(transparent)]
    Make(#[from] peer_ca::Error),
}

impl From<Error> for apply::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Apply(error) => error,
            other => Self::Missing(other.to_string()),
        }
    }
}

/// The certificates of a cluster, as status and metrics show them. Ends are in seconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Identifies the files that brokers mount ([`tls::revision`]).
    pub revision: String,
    /// What a rotation of the authority waits for.
    pub phase: Option<Phase>,
    pub authority_ends: i64,
    pub brokers_end: i64,
    pub operator_ends: i64,
}

impl Report {
    /// Returns the end of each certificate by what it belongs to.
    pub fn ends(&self) -> [(&'static str, i64); 3] {
        [("authority", self.authority_ends), ("brokers", self.brokers_end), ("operator", self.operator_ends)]
    }
}

/// Result of [`ensure`].
pub(crate) struct Ensured {
    /// The operator's credentials for the brokers.
    pub(crate) credentials: Credentials,
    pub(crate) report: Report,
    /// Why a due change was not written. The other fields then describe the certificates that brokers still have.
    pub(crate) failure: Option<apply::Error>,
}

/// Ensures that the authority and the certificates exist and are current, and takes the next step of a rotation.
///
/// # Errors
/// If a Secret cannot be read, the first certificates cannot be written, or the authority's Secret belongs to another object or is
/// unusable.
pub(crate) async fn ensure(
    context: &Context,
    cluster: &Basics,
    inputs: &Inputs,
    memory: &Memory,
    now: Timestamp,
) -> Result<Ensured, Error> {
    let stored = authority(&context.client, cluster, inputs.peer_ca.as_ref(), now).await?;
    let mut certificates = load(cluster, &stored, inputs, memory.credentials.as_ref().map(|known| known.leaf.clone()))?;
    let before = revision(&certificates);
    let in_use = memory.certificates_in_use.as_ref() == Some(&before);
    let asked = stored.annotations().get(names::ANNOTATION_ROTATE_CA);
    let is_asked = cluster.rotate_ca.is_some() && cluster.rotate_ca.as_ref() != asked;
    let had_next = certificates.next.is_some();
    certificates.advance(&cluster.uid, in_use, is_asked, now)?;

    let written = async {
        if had_next != certificates.next.is_some() {
            // While a rotation is under way, another value of the annotation waits for its end.
            let asked = if had_next { asked } else { cluster.rotate_ca.as_ref() };
            let wanted = build::peer_ca_secret(cluster, &certificates.authority, certificates.next.as_ref(), asked);
            apply::apply_secret(context, &wanted, Some(&stored)).await?;
            let phase = certificates.phase().map(Phase::text);
            tracing::info!(cluster = %cluster.name, phase, "the peer authority is being replaced");
        }
        if before != revision(&certificates) {
            let wanted = build::peer_tls_secret(cluster, &certificates.brokers, &certificates.trusted);
            apply::apply_secret(context, &wanted, inputs.peer_tls.as_ref()).await?;
        }
        Ok::<_, apply::Error>(())
    };
    let mut failure = written.await.err();
    if failure.is_some() {
        certificates = load(cluster, &stored, inputs, certificates.operator)?;
    }
    if let Some(error) = failure.take_if(|_| certificates.trusted.is_empty()) {
        return Err(error.into());
    }
    let leaf = match &certificates.operator {
        Some(leaf) => leaf.clone(),
        None => certificates.authority.issue_operator(&cluster.uid, now)?,
    };
    let report = Report {
        revision: revision(&certificates),
        phase: certificates.phase(),
        authority_ends: not_after(certificates.authority.certificate()),
        brokers_end: not_after(&certificates.brokers.certificate),
        operator_ends: not_after(&leaf.certificate),
    };
    let credentials = Credentials { cluster_uid: cluster.uid.clone(), ca: certificates.trusted, leaf };
    Ok(Ensured { credentials, report, failure })
}

/// Returns the certificates as the Secrets have them, and the operator's own one. `stored` is the Secret of the authority.
fn load(cluster: &Basics, stored: &Secret, inputs: &Inputs, operator: Option<Leaf>) -> Result<Certificates, Error> {
    // A certificate contains the cluster's uid, so one that this cluster does not own cannot be used.
    let wanted = build::peer_tls_metadata(cluster);
    let own = inputs.peer_tls.as_ref();
    let own = own.filter(|secret| matches!(ownership_of(&wanted, Some(*secret)), Ownership::Owned { .. }));
    let read = |key| own.map(|secret| text(secret, key)).unwrap_or_default();
    Ok(Certificates {
        authority: parse(cluster, stored, names::TLS_CERT, names::TLS_KEY)?,
        next: match text(stored, build::NEXT_CERT).as_str() {
            "" => None,
            _ => Some(parse(cluster, stored, build::NEXT_CERT, build::NEXT_KEY)?),
        },
        brokers: Leaf { certificate: read(names::TLS_CERT), key: read(names::TLS_KEY) },
        trusted: read(names::TLS_CA),
        operator,
    })
}

/// Identifies the files that brokers mount.
fn revision(certificates: &Certificates) -> String {
    tls::revision(certificates.brokers.certificate.as_bytes(), certificates.trusted.as_bytes())
}

/// Returns the Secret of the authority, and creates it if there is none.
async fn authority(client: &Client, cluster: &Basics, live: Option<&Secret>, now: Timestamp) -> Result<Secret, Error> {
    if let Some(secret) = live {
        return owned(client, cluster, secret).await;
    }
    let authority = Authority::generate(&cluster.uid, now)?;
    let wanted = build::peer_ca_secret(cluster, &authority, None, cluster.rotate_ca.as_ref());
    if let Some(created) = apply::create_secret(client, &wanted).await? {
        return Ok(created);
    }
    let name = build::names_of(cluster).peer_ca;
    let api: Api<Secret> = Api::namespaced(client.clone(), &cluster.namespace);
    let secret = api.get(&name).await.map_err(|source| Error::Read { name, source: Box::new(source) })?;
    owned(client, cluster, &secret).await
}

/// Returns the Secret of the authority if it is the cluster's. One that a former cluster has left is adopted if it is
/// usable.
async fn owned(client: &Client, cluster: &Basics, secret: &Secret) -> Result<Secret, Error> {
    let wanted = build::peer_ca_metadata(cluster);
    match ownership_of(&wanted, Some(secret)) {
        Ownership::Taken(holder) => {
            let name = build::names_of(cluster).peer_ca;
            Err(apply::Error::Taken(Taken { kind: "Secret", name, holder, owner: "cluster" }).into())
        }
        Ownership::Orphan { .. } => {
            parse(cluster, secret, names::TLS_CERT, names::TLS_KEY)?;
            Ok(apply::adopt_secret(client, &wanted, secret).await?)
        }
        Ownership::Owned { .. } | Ownership::Free => Ok(secret.clone()),
    }
}

fn parse(cluster: &Basics, secret: &Secret, certificate: &str, key: &str) -> Result<Authority, Error> {
    let authority = Authority::from_pem(&text(secret, certificate), &text(secret, key));
    authority.map_err(|source| Error::Unusable { name: build::names_of(cluster).peer_ca, source })
}

/// Returns an entry of a Secret; empty if it has none.
pub(crate) fn text(secret: &Secret, key: &str) -> String {
    let bytes = secret.data.as_ref().and_then(|data| data.get(key)).map(|bytes| bytes.0.as_slice()).unwrap_or_default();
    String::from_utf8_lossy(bytes).into_owned()
}
