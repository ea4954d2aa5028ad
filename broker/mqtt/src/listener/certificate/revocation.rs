//! Revocation lists of clients: checks chains against them, and finds the lists with which rustls refuses all clients of an authority,
//! so that the status can say why.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientCertVerifierBuilder, VerifierBuilderError};
use rustls::{
    CertRevocationListError, CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use tokio::time::Instant;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::{OID_X509_EXT_CRL_DISTRIBUTION_POINTS, OID_X509_EXT_ISSUER_DISTRIBUTION_POINT};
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
    is_forged: bool,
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
        let own_only = |builder: ClientCertVerifierBuilder| {
            builder.only_check_end_entity_revocation().enforce_revocation_expiration()
        };
        let both = |list| {
            let builder = builder.clone().with_crls([list]).allow_unknown_revocation_status();
            [builder.clone().build(), own_only(builder).build()]
        };
        let partitions = partitions(&lists).into_iter().flat_map(both).collect::<Result<_, _>>()?;
        let without_lists = builder.clone().build()?;
        let builder = builder.with_crls(lists);
        let own = own_only(builder.clone()).build()?;
        let chain = builder.allow_unknown_revocation_status().build()?;
        Ok(Arc::new(Verifier { own, chain, partitions, without_lists, uncovered: Arc::clone(&self.uncovered) }))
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

/// Returns the first list of each scope, for the authorities whose lists have several scopes.
fn partitions(lists: &[CertificateRevocationListDer<'static>]) -> Vec<CertificateRevocationListDer<'static>> {
    let mut by_issuer = BTreeMap::<_, BTreeMap<_, _>>::new();
    for der in lists {
        let Ok((_, list)) = parse_x509_crl(der) else { continue };
        let (issuer, point) = scope(&list);
        by_issuer.entry(issuer).or_default().entry(point).or_insert(der);
    }
    by_issuer.into_values().filter(|scopes| scopes.len() > 1).flat_map(BTreeMap::into_values).cloned().collect()
}

/// Returns whether a certificate says on which list its revocation would be (RFC 5280, 4.2.1.13).
fn names_its_list(certificate: &CertificateDer<'_>) -> bool {
    parse_x509_certificate(certificate).is_ok_and(|(_, certificate)| {
        certificate.extensions().iter().any(|extension| extension.oid == OID_X509_EXT_CRL_DISTRIBUTION_POINTS)
    })
}

/// Returns whether a chain was refused because a list is missing, has ended or is forged.
pub(super) fn is_about_a_list(error: &Error) -> bool {
    use CertificateError::{ExpiredRevocationList, ExpiredRevocationListContext, UnknownRevocationStatus};
    matches!(
        error,
        Error::InvalidCertRevocationList(_)
            | Error::InvalidCertificate(
                UnknownRevocationStatus | ExpiredRevocationList | ExpiredRevocationListContext { .. }
            )
    )
}

/// Demands a list for the certificate of a client, and checks an intermediate if its issuer has one, even one that has ended. rustls alone
/// either demands lists for the whole chain, or ignores the revocation of intermediates.
#[derive(Debug)]
struct Verifier {
    own: Arc<dyn ClientCertVerifier>,
    chain: Arc<dyn ClientCertVerifier>,
    /// The same two for each of the [`partitions`].
    partitions: Vec<Arc<dyn ClientCertVerifier>>,
    without_lists: Arc<dyn ClientCertVerifier>,
    uncovered: Arc<Mutex<Option<Instant>>>,
}

impl Verifier {
    /// Returns the verifiers that a chain has to pass. The partitions are last, so that a certificate of an unknown authority causes no
    /// work for each of them.
    fn required_for(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> impl Iterator<Item = &Arc<dyn ClientCertVerifier>> {
        let chain = (!intermediates.is_empty()).then_some(&self.chain);
        // For a certificate that names no list webpki reads only the first one of the issuer, although any of them may have it.
        let needs_partitions = !self.partitions.is_empty() && !once(own).chain(intermediates).all(names_its_list);
        chain.into_iter().chain([&self.own]).chain(needs_partitions.then_some(&self.partitions).into_iter().flatten())
    }
}

impl ClientCertVerifier for Verifier {
    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        // Continue after an error about a list. Such an error closes no connection, but a revocation on another list must.
        let mut unusable = None;
        for verifier in self.required_for(own, intermediates) {
            match verifier.verify_client_cert(own, intermediates, now) {
                Ok(_) => {}
                Err(error) if is_about_a_list(&error) => unusable = unusable.or(Some(error)),
                // Of two authorities with one name, webpki reports the error of the first, which may not be the issuer.
                Err(Error::InvalidCertificate(CertificateError::BadSignature)) => {
                    self.without_lists.verify_client_cert(own, intermediates, now)?;
                    unusable = unusable.or(Some(CertRevocationListError::BadSignature.into()));
                }
                Err(error) => return Err(error),
            }
        }
        // webpki looks for the list after it has checked the signatures, so the certificate is of a trusted authority.
        if unusable == Some(CertificateError::UnknownRevocationStatus.into()) {
            *self.uncovered.lock() = Some(Instant::now());
        }
        unusable.map_or(Ok(ClientCertVerified::assertion()), Err)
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
