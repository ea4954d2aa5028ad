//! Revocation lists of clients: checks chains against them, and finds the lists with which rustls refuses all clients of an authority,
//! so that the status can say why.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientCertVerifierBuilder, VerifierBuilderError};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use tokio::time::Instant;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::OID_X509_EXT_ISSUER_DISTRIBUTION_POINT;
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::time::ASN1Time;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// Time for which a certificate without a list is a problem. Its client tries again meanwhile.
const UNCOVERED_FOR: Duration = Duration::from_mins(5);

/// What decides whether the revocation lists of a listener are valid.
#[derive(Debug, Default)]
pub(super) struct Lists {
    /// Earliest end of a list; `None` without lists.
    end: Option<ASN1Time>,
    /// Whether a list names a trusted authority that has not signed it.
    pub(super) is_forged: bool,
    /// Whether two different lists cover the same certificates.
    has_rivals: bool,
    /// When a certificate was last refused because no list covers it. The files do not show that: clients bring their intermediates.
    uncovered: Arc<Mutex<Option<Instant>>>,
}

impl Lists {
    /// Examines lists and the authorities of clients.
    pub(super) fn examine(lists: &[CertificateRevocationListDer<'_>], authorities: &[CertificateDer<'_>]) -> Self {
        let authorities: Vec<_> =
            authorities.iter().filter_map(|der| Some(parse_x509_certificate(der).ok()?.1)).collect();
        let (mut found, mut scopes) = (Self::default(), BTreeSet::new());
        for der in lists.iter().map(AsRef::as_ref).collect::<BTreeSet<&[u8]>>() {
            let Ok((_, list)) = parse_x509_crl(der) else { continue };
            found.end = found.end.into_iter().chain(list.next_update()).min();
            found.has_rivals |= !scopes.insert(scope(&list));
            // The list of an intermediate authority has no issuer here: clients bring that.
            let mut issuers = authorities.iter().filter(|authority| authority.subject() == list.issuer()).peekable();
            found.is_forged |= issuers.peek().is_some()
                && issuers.all(|issuer| {
                    list.verify_signature(issuer.public_key()) == Err(X509Error::SignatureVerificationError)
                });
        }
        found
    }

    /// Adds the lists that were examined to a verifier, and builds it.
    pub(super) fn verifier(
        &self,
        builder: ClientCertVerifierBuilder,
        mut lists: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<Arc<dyn ClientCertVerifier>, VerifierBuilderError> {
        // webpki takes the first list that has the name of the issuer.
        lists.sort_by_cached_key(|der| Reverse(parse_x509_crl(der).ok().map(|(_, list)| list.last_update())));
        let builder = builder.with_crls(lists);
        let own = builder.clone().only_check_end_entity_revocation().enforce_revocation_expiration().build()?;
        let chain = builder.allow_unknown_revocation_status().build()?;
        Ok(Arc::new(Verifier { own, chain, uncovered: Arc::clone(&self.uncovered) }))
    }

    /// Returns why clients are refused at present, or may be; `None` if the lists are valid.
    pub(super) fn problem(&self) -> Option<String> {
        let ended = self.end.filter(|end| *end <= ASN1Time::now()).map(|end| format!("ended at {end}"));
        let invalid = ended.or_else(|| self.is_forged.then(|| "has a wrong signature".to_owned())).map(|why| {
            format!(
                "a revocation list in tls.clientCaSecretName {why}, so all certificates of its authority are refused"
            )
        });
        let rivals = self.has_rivals.then_some(
            "tls.clientCaSecretName has several revocation lists with the name of one authority, and only the newest counts",
        );
        let uncovered = self.uncovered.lock().is_some_and(|refused| refused.elapsed() < UNCOVERED_FOR).then_some(
            "an authority has no revocation list in tls.clientCaSecretName while others do, so its certificates are refused",
        );
        let problems: Vec<_> = [rivals, invalid.as_deref(), uncovered].into_iter().flatten().collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }
}

/// Returns the issuer and the distribution point of a list. They say which certificates it covers (RFC 5280, 5.2.5).
fn scope(list: &CertificateRevocationList<'_>) -> (Vec<u8>, Option<Vec<u8>>) {
    let point = list.extensions().iter().find(|extension| extension.oid == OID_X509_EXT_ISSUER_DISTRIBUTION_POINT);
    (list.issuer().as_raw().to_vec(), point.map(|point| point.value.to_vec()))
}

/// Demands a list for the certificate of a client, and checks an intermediate if its issuer has one, even one that has ended. rustls alone
/// either demands lists for the whole chain, or ignores the revocation of intermediates.
#[derive(Debug)]
struct Verifier {
    own: Arc<dyn ClientCertVerifier>,
    chain: Arc<dyn ClientCertVerifier>,
    uncovered: Arc<Mutex<Option<Instant>>>,
}

impl ClientCertVerifier for Verifier {
    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        // First, since a revoked intermediate may have no list any more, and a missing list disconnects nobody.
        if !intermediates.is_empty() {
            self.chain.verify_client_cert(own, intermediates, now)?;
        }
        self.own.verify_client_cert(own, intermediates, now).inspect_err(|error| {
            // webpki looks for the list after it has checked the signatures, so the certificate is of a trusted authority.
            if *error == Error::InvalidCertificate(CertificateError::UnknownRevocationStatus) {
                *self.uncovered.lock() = Some(Instant::now());
            }
        })
    }

    fn client_auth_mandatory(&self) -> bool {
        self.own.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.own.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.own.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.own.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.own.supported_verify_schemes()
    }
}
