//! The certificates of a listener with TLS, read from a folder and read again when they change.
//!
//! Invariant: a set of files that cannot be used leaves the former one in use, and does not affect the listener's other
//! certificates. Connections keep the certificate that they began with.

mod clients;
mod revocation;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use arc_swap::ArcSwap;
use aws_lc_rs::digest::{SHA256, digest};
use covey_contract::chains::ShortChains;
use covey_contract::config::{ClientAuth, Listener};
use covey_contract::names;
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use x509_parser::prelude::{FromDer as _, X509Certificate};

pub(crate) use self::clients::ClientCertificate;
use self::clients::{Clients, Trust};
use self::revocation::Lists;
use super::tickets::Tickets;

/// Interval between reads of the folder.
const POLL: Duration = Duration::from_secs(2);

/// Why the files of a listener cannot be used.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("failed to read {file}: {source}")]
    Read { file: &'static str, source: io::Error },
    #[error("failed to parse {file}: {source}")]
    Pem { file: &'static str, source: pem::Error },
    #[error("{0} has no certificate")]
    Empty(&'static str),
    #[error("{} has no revocation list in PEM format", names::CLIENT_CRL)]
    NoList,
    #[error("failed to parse the certificate: {0}")]
    Parse(String),
    #[error("failed to use certificate and key: {0}")]
    Rustls(#[from] rustls::Error),
    #[error("failed to use the authorities of clients: {0}")]
    Verifier(#[from] VerifierBuilderError),
    #[error("the certificate has expired")]
    Expired,
}

/// The certificate that a listener presents, and those for other server names; cheap to clone.
#[derive(Debug, Clone)]
pub struct Certificate(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// Name of the listener, for the log.
    listener: String,
    folder: PathBuf,
    client_auth: ClientAuth,
    tickets: Tickets,
    /// The default certificate, then the additional ones.
    slots: Vec<Slot>,
    clients: Clients,
}

/// One certificate of a listener.
#[derive(Debug)]
struct Slot {
    /// Names of the files with the chain and the key.
    files: (&'static str, &'static str),
    present: ArcSwap<Present>,
}

/// The certificate that new connections are served with, and the problem of the newest files.
#[derive(Debug, Default, Clone)]
struct Present {
    /// `None` before there were usable files.
    used: Option<Arc<Material>>,
    /// Why the files of now are not used.
    problem: Option<String>,
}

/// One usable set.
#[derive(Debug)]
pub(super) struct Material {
    files: Files,
    pub(super) config: Arc<ServerConfig>,
    trust: Trust,
    lists: Lists,
    /// First certificate of the chain.
    own: CertificateDer<'static>,
    /// SHA-256 of the certificate.
    fingerprint: String,
    /// End of the certificate's validity, in seconds since the Unix epoch.
    own_end: i64,
    /// Earliest end of the validity of the certificate and its intermediates, in seconds since the Unix epoch.
    not_after: i64,
}

/// Content of the PEM files.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Files {
    /// Names of the files with the chain and the key.
    names: (&'static str, &'static str),
    certificate: Vec<u8>,
    key: zeroize::Zeroizing<Vec<u8>>,
    /// Authorities of clients and their revocation lists; empty if clients are not asked for a certificate.
    client_ca: Vec<u8>,
    revoked: Vec<u8>,
}

/// The certificate of a listener, for status and metrics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateStatus {
    /// SHA-256 of the default certificate, 64 hexadecimal digits; empty if there is none.
    pub fingerprint: String,
    /// Earliest end of the validity of a certificate or an intermediate, in seconds since the Unix epoch; 0 if there is none.
    pub not_after: i64,
    /// Why files are not used, or why a revocation list is not valid; empty if all is well.
    pub problem: String,
}

impl Certificate {
    /// Reads `folder`. A listener whose files cannot be used refuses connections until they can be. Blocks on file I/O.
    pub fn open(settings: &Listener, folder: &Path, tickets: Tickets) -> Self {
        let (listener, folder, client_auth) = (settings.name.clone(), folder.to_owned(), settings.client_auth);
        let files = names::LISTENER_CERTIFICATES.into_iter().take(settings.additional_certificates.saturating_add(1));
        let slots = files.map(|files| Slot { files, present: ArcSwap::default() }).collect();
        let clients = Clients::default();
        let certificate = Self(Arc::new(Inner { listener, folder, client_auth, tickets, slots, clients }));
        certificate.reload();
        certificate
    }

    /// Reads the folder at intervals until shutdown. Calls `on_refusal` when certificates of connected clients are no longer
    /// accepted. It has to notify [`Guard::revision`](crate::connection::Guard::revision), upon which their connections end.
    pub async fn follow(self, shutdown: CancellationToken, on_refusal: impl Fn()) {
        while shutdown.run_until_cancelled(tokio::time::sleep(POLL)).await.is_some() {
            let certificate = self.clone();
            let look = move || {
                certificate.reload();
                certificate.verify_clients()
            };
            match tokio::task::spawn_blocking(look).await {
                Ok(0) => {}
                Ok(count) => {
                    info!(
                        listener = self.0.listener,
                        count, "certificates of connected clients are no longer accepted"
                    );
                    on_refusal();
                }
                Err(error) => warn!(listener = self.0.listener, %error, "failed to read the certificate of a listener"),
            }
        }
    }

    /// Returns what a new connection uses: the first certificate that is valid for the server name (RFC 6066, 3), else the
    /// default one. `None` if that has never been usable.
    pub(super) fn material(&self, server_name: Option<&str>) -> Option<Arc<Material>> {
        let slots = &self.0.slots;
        let name = server_name.filter(|_| slots.len() > 1).and_then(|name| ServerName::try_from(name).ok());
        let named = name.and_then(|name| slots.iter().filter_map(Slot::used).find(|used| used.is_for(&name)));
        named.or_else(|| slots.first()?.used())
    }

    /// Tracks the chain that a client has presented in a handshake with `material`, until the returned value is dropped.
    pub(super) fn track(&self, chain: &[CertificateDer<'static>], material: &Material) -> Arc<ClientCertificate> {
        self.0.clients.add(chain, &material.trust)
    }

    /// Returns how many certificates of connected clients the present files refuse, of those that other files have accepted.
    fn verify_clients(&self) -> usize {
        self.0.clients.prune();
        // A list that has ended or is forged is judged for each chain, so that other authorities and their lists still count.
        let used = self.0.slots.iter().find_map(Slot::used);
        used.map_or(0, |used| self.0.clients.verify(&used.trust, UnixTime::now()))
    }

    /// Returns what is presented, and what is wrong.
    pub fn status(&self) -> CertificateStatus {
        let slots = &self.0.slots;
        let problem = |(number, slot): (usize, &Slot)| {
            let has_expired = slot.used().is_some_and(|used| used.own_end <= now());
            let expired = has_expired.then(|| "clients refuse the loaded certificate, which has expired".to_owned());
            let problem =
                slot.present.load().problem.clone().into_iter().chain(expired).reduce(|a, b| format!("{a}; {b}"))?;
            Some(if number == 0 { problem } else { format!("additional certificate {number}: {problem}") })
        };
        let of_lists = slots.iter().filter_map(Slot::used).find_map(|used| used.lists.problem());
        CertificateStatus {
            fingerprint: slots.first().and_then(Slot::used).map(|used| used.fingerprint.clone()).unwrap_or_default(),
            not_after: slots.iter().filter_map(Slot::used).map(|used| used.not_after).min().unwrap_or_default(),
            problem: slots.iter().enumerate().filter_map(problem).chain(of_lists).collect::<Vec<_>>().join("; "),
        }
    }

    fn reload(&self) {
        for slot in &self.0.slots {
            slot.reload(&self.0);
            slot.reload_clients(&self.0);
        }
    }
}

impl Material {
    fn is_for(&self, name: &ServerName<'_>) -> bool {
        ParsedCertificate::try_from(&self.own).is_ok_and(|own| verify_server_name(&own, name).is_ok())
    }
}

impl Slot {
    fn used(&self) -> Option<Arc<Material>> {
        self.present.load().used.clone()
    }

    /// While the former certificate stays in use, combines it with the present authorities and revocation lists of clients.
    /// Otherwise a damaged certificate would keep revoked clients admitted.
    fn reload_clients(&self, inner: &Inner) {
        let present = self.present.load_full();
        if let (Some(former), Some(_)) = (&present.used, &present.problem)
            && let Ok(files) = former.files.clone().with_clients(&inner.folder, inner.client_auth)
            && files != former.files
            && let Ok(material) = files.prepare(inner.client_auth, &inner.tickets, None)
        {
            self.present.store(Arc::new(Present { used: Some(Arc::new(material)), ..Present::clone(&present) }));
        }
    }

    /// Reads the files and uses what has changed. The same problem is logged once.
    fn reload(&self, inner: &Inner) {
        let present = self.present.load_full();
        let former = present.used.as_deref();
        let read = Files::read(&inner.folder, self.files, inner.client_auth);
        let changed = match read {
            Ok(files) if former.is_some_and(|former| former.files == files) => Ok(None),
            Ok(files) => files.prepare(inner.client_auth, &inner.tickets, former).map(Some),
            Err(problem) => Err(problem),
        };
        let listener = &inner.listener;
        match changed.map_err(|problem| problem.to_string()) {
            Ok(None) if present.problem.is_none() => {}
            Ok(None) => self.present.store(Arc::new(Present { problem: None, ..Present::clone(&present) })),
            Ok(Some(material)) => {
                info!(listener, not_after = material.not_after, sha256 = material.fingerprint, "certificate loaded");
                self.present.store(Arc::new(Present { used: Some(Arc::new(material)), problem: None }));
            }
            Err(problem) if present.problem.as_ref() == Some(&problem) => {}
            Err(problem) => {
                let effect = if former.is_some() { "the former one stays in use" } else { "connections are refused" };
                warn!(listener, file = self.files.0, %problem, effect, "failed to load the certificate of a listener");
                self.present.store(Arc::new(Present { problem: Some(problem), ..Present::clone(&present) }));
            }
        }
    }
}

impl Files {
    fn read(folder: &Path, names: (&'static str, &'static str), client_auth: ClientAuth) -> Result<Self, Problem> {
        let (certificate, key) = (read(folder, names.0)?, read(folder, names.1)?.into());
        Self { names, certificate, key, client_ca: vec![], revoked: vec![] }.with_clients(folder, client_auth)
    }

    /// Reads the authorities of clients and their revocation lists.
    fn with_clients(mut self, folder: &Path, client_auth: ClientAuth) -> Result<Self, Problem> {
        if client_auth != ClientAuth::None {
            self.client_ca = read(folder, names::CLIENT_CA)?;
            self.revoked = match read(folder, names::CLIENT_CRL) {
                Err(Problem::Read { source, .. }) if source.kind() == io::ErrorKind::NotFound => vec![],
                revoked => revoked?,
            };
        }
        Ok(self)
    }

    /// Builds what connections use. A certificate that has expired does not replace another one.
    fn prepare(
        self,
        client_auth: ClientAuth,
        tickets: &Tickets,
        former: Option<&Material>,
    ) -> Result<Material, Problem> {
        let (chain_file, key_file) = self.names;
        let chain: Vec<CertificateDer<'static>> = parse(&self.certificate, chain_file)?;
        let own = chain.first().ok_or(Problem::Empty(chain_file))?.clone();
        let own_end = end_of(&own)?;
        let not_after = chain.iter().filter_map(|certificate| end_of_issued(certificate)).fold(own_end, i64::min);
        if own_end <= now() && former.is_some() {
            return Err(Problem::Expired);
        }
        let fingerprint = digest(&SHA256, &own);
        let fingerprint = fingerprint.as_ref().iter().fold(String::new(), |text, byte| format!("{text}{byte:02x}"));
        let key = PrivateKeyDer::from_pem_slice(&self.key);
        let key = key.map_err(|source| Problem::Pem { file: key_file, source })?;
        let (verifier, lists) = self.verifier(client_auth)?;
        let trust = Trust::new(verifier, &self.client_ca, &self.revoked);
        let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[&TLS13, &TLS12])?
            .with_client_cert_verifier(Arc::clone(&trust.verifier))
            .with_single_cert(chain, key)?;
        config.session_storage = Arc::new(NoServerSessionStorage {});
        if client_auth == ClientAuth::None {
            config.ticketer = Arc::new(tickets.clone());
            config.send_tls13_tickets = 1;
        } else {
            // A resumed session is not verified again, so that one with a revoked certificate would go on.
            config.send_tls13_tickets = 0;
        }
        Ok(Material { files: self, trust, lists, config: Arc::new(config), own, fingerprint, own_end, not_after })
    }

    fn verifier(&self, client_auth: ClientAuth) -> Result<(Arc<dyn ClientCertVerifier>, Lists), Problem> {
        if client_auth == ClientAuth::None {
            return Ok((WebPkiClientVerifier::no_client_auth(), Lists::default()));
        }
        let authorities: Vec<CertificateDer<'static>> = parse(&self.client_ca, names::CLIENT_CA)?;
        let revoked: Vec<CertificateRevocationListDer<'static>> = parse(&self.revoked, names::CLIENT_CRL)?;
        if revoked.is_empty() && !self.revoked.trim_ascii().is_empty() {
            // A list in DER format, for example. To ignore it would admit the certificates that it revokes.
            return Err(Problem::NoList);
        }
        let (lists, mut roots) = (Lists::examine(&revoked, &authorities), RootCertStore::empty());
        for authority in authorities {
            roots.add(authority)?;
        }
        let mut builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::new(default_provider()));
        if client_auth == ClientAuth::Optional {
            builder = builder.allow_unauthenticated();
        }
        let verifier = if revoked.is_empty() { builder.build()? } else { lists.verifier(builder, revoked)? };
        Ok((Arc::new(ShortChains(verifier)), lists))
    }
}

/// Returns the seconds since the Unix epoch.
fn now() -> i64 {
    UNIX_EPOCH.elapsed().map_or(0, |now| i64::try_from(now.as_secs()).unwrap_or(i64::MAX))
}

/// Returns the end of a certificate's validity, in seconds since the Unix epoch.
fn end_of(certificate: &[u8]) -> Result<i64, Problem> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|error| Problem::Parse(error.to_string()))?;
    Ok(parsed.validity().not_after.timestamp())
}

/// Returns the end of a certificate unless it is a root. Clients have their own roots, and ignore one in the chain.
fn end_of_issued(certificate: &[u8]) -> Option<i64> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    (parsed.subject() != parsed.issuer()).then(|| parsed.validity().not_after.timestamp())
}

fn read(folder: &Path, file: &'static str) -> Result<Vec<u8>, Problem> {
    std::fs::read(folder.join(file)).map_err(|source| Problem::Read { file, source })
}

/// Parses all objects of this type in a file.
fn parse<T: PemObject>(text: &[u8], file: &'static str) -> Result<Vec<T>, Problem> {
    T::pem_slice_iter(text).collect::<Result<_, _>>().map_err(|source| Problem::Pem { file, source })
}

#[cfg(test)]
pub(crate) mod tests;
