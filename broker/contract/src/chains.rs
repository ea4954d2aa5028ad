//! Refuses chains of certificates that take much memory or time, on every TLS port and between operator and brokers.
//!
//! rustls keeps a chain for as long as the connection lasts, with 24 bytes for each empty entry of 3. webpki tries every order of
//! intermediates that have the same subject, up to 200,000 paths, before it checks a signature. That takes seconds, without a yield.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

/// Most certificates besides the first. webpki builds no path with more than six, and clients may add roots.
const MAX_INTERMEDIATES: usize = 16;
/// Most bytes of a chain.
const MAX_BYTES: usize = 16 << 10;
/// Most intermediates whose subject an earlier one has too, as a cross-signed authority does. They give at most 15 orders.
const MAX_REPEATED: usize = 2;

/// A verifier of clients or of servers that adds these limits to another one.
#[derive(Debug)]
pub struct ShortChains<V: ?Sized>(pub Arc<V>);

fn check(own: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
    let bytes = intermediates.iter().chain([own]).map(|certificate| certificate.len()).sum::<usize>();
    if intermediates.len() > MAX_INTERMEDIATES || bytes > MAX_BYTES {
        return Err(Error::General(format!(
            "the chain has more than {MAX_INTERMEDIATES} intermediate certificates or {MAX_BYTES} bytes"
        )));
    }
    // The store only serves to read the subjects with the parser of webpki. What it cannot parse is part of no path.
    let mut parsed = RootCertStore::empty();
    parsed.add_parsable_certificates(intermediates.iter().cloned());
    let subjects: BTreeSet<&[u8]> = parsed.roots.iter().map(|certificate| certificate.subject.as_ref()).collect();
    if parsed.len() > subjects.len() + MAX_REPEATED {
        return Err(Error::General(format!("more than {MAX_REPEATED} certificates of the chain repeat a subject")));
    }
    Ok(())
}

/// Implements the methods that both kinds of verifier have, by the inner one.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.0.verify_tls12_signature(message, certificate, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.0.verify_tls13_signature(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.0.supported_verify_schemes()
        }
    };
}

impl ServerCertVerifier for ShortChains<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        check(own, intermediates)?;
        self.0.verify_server_cert(own, intermediates, name, ocsp_response, now)
    }

    verify_signatures!();
}

impl ClientCertVerifier for ShortChains<dyn ClientCertVerifier> {
    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check(own, intermediates)?;
        self.0.verify_client_cert(own, intermediates, now)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    verify_signatures!();
}
