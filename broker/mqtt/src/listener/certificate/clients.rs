//! The certificates of connected clients, which are verified again when the authorities or revocation lists change.
//!
//! The thread that reads the files verifies them, so thousands of signatures delay no task. Invariant: a revocation list that
//! is forged or missing refuses no client that is connected, and one that is outdated none that it does not name.

use std::sync::{Arc, OnceLock, Weak};

use aws_lc_rs::digest::{SHA256, digest};
use covey_contract::access::CertificateName;
use parking_lot::Mutex;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, Error};
use rustls_pki_types::{CertificateDer, UnixTime};

use super::revocation::is_about_a_list;
use crate::listener::certificate_names;

/// The certificate that a client has presented, and that the listener has accepted.
#[derive(Debug)]
pub(crate) struct ClientCertificate {
    /// The client's own certificate first. It has at most 16 KiB.
    chain: Box<[CertificateDer<'static>]>,
    refusal: OnceLock<String>,
}

impl ClientCertificate {
    /// Returns the names of its owner.
    pub(crate) fn names(&self) -> Vec<CertificateName> {
        certificate_names::names(Some(&self.chain))
    }

    /// Returns why the listener no longer accepts it, as text for the log.
    pub(crate) fn refusal(&self) -> Option<&str> {
        self.refusal.get().map(String::as_str)
    }
}

/// Identifies the content of the files with authorities and revocation lists.
type Version = Vec<u8>;

/// The authorities of clients with their revocation lists.
#[derive(Debug)]
pub(super) struct Trust {
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
    version: Version,
}

impl Trust {
    /// `authorities` and `lists` are the files that the verifier was made of.
    pub(super) fn new(verifier: Arc<dyn ClientCertVerifier>, authorities: &[u8], lists: &[u8]) -> Self {
        let version = [digest(&SHA256, authorities).as_ref(), digest(&SHA256, lists).as_ref()].concat();
        Self { verifier, version }
    }

    /// Returns what is wrong with the certificate itself; `None` also if only its revocation list cannot be used.
    fn objection(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Option<CertificateError> {
        let (own, intermediates) = chain.split_first()?;
        match self.verifier.verify_client_cert(own, intermediates, now).err().filter(|error| !is_about_a_list(error))? {
            Error::InvalidCertificate(error) => Some(error),
            _ => None,
        }
    }
}

/// The certificates of the clients of a listener, each with the files by which it was last verified.
#[derive(Debug, Default)]
pub(super) struct Clients(Mutex<Vec<(Weak<ClientCertificate>, Version)>>);

impl Clients {
    /// Tracks a chain that `trust` has accepted, until the returned value is dropped.
    pub(super) fn add(&self, chain: &[CertificateDer<'static>], trust: &Trust) -> Arc<ClientCertificate> {
        let certificate = Arc::new(ClientCertificate { chain: chain.into(), refusal: OnceLock::new() });
        self.0.lock().push((Arc::downgrade(&certificate), trust.version.clone()));
        certificate
    }

    /// Forgets the clients that are gone.
    pub(super) fn prune(&self) {
        let mut all = self.0.lock();
        all.retain(|(certificate, _)| certificate.strong_count() > 0);
        let room = 2 * all.len();
        all.shrink_to(room);
    }

    /// Verifies the certificates that other files have accepted, and returns how many are refused now. A handshake that
    /// began before the files changed is found by a later call.
    pub(super) fn verify(&self, trust: &Trust, now: UnixTime) -> usize {
        let mut due = vec![];
        for (certificate, version) in self.0.lock().iter_mut().filter(|(_, version)| *version != trust.version) {
            version.clone_from(&trust.version);
            due.push(certificate.clone());
        }
        let refuse = |certificate: &Arc<ClientCertificate>| {
            let text = |error| format!("the client's certificate is no longer accepted: {error}");
            trust.objection(&certificate.chain, now).is_some_and(|error| certificate.refusal.set(text(error)).is_ok())
        };
        due.iter().filter_map(Weak::upgrade).filter(refuse).count()
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.0.lock().len()
    }
}
