//! Finds revocation lists with which rustls refuses all clients of an authority, so that the status can say why.

use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::error::X509Error;
use x509_parser::time::ASN1Time;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// What decides whether the revocation lists of a listener are valid.
#[derive(Debug, Default)]
pub(super) struct Lists {
    /// Earliest end of a list; `None` without lists.
    end: Option<ASN1Time>,
    /// Whether a list names a trusted authority that has not signed it.
    pub(super) is_forged: bool,
}

impl Lists {
    /// Examines lists and authorities in PEM, which rustls has accepted.
    pub(super) fn examine(lists: &[u8], authorities: &[u8]) -> Self {
        let authorities: Vec<_> = CertificateDer::pem_slice_iter(authorities).flatten().collect();
        let authorities: Vec<_> =
            authorities.iter().filter_map(|der| Some(parse_x509_certificate(der).ok()?.1)).collect();
        let mut found = Self::default();
        for der in CertificateRevocationListDer::pem_slice_iter(lists).flatten() {
            let Ok((_, list)) = parse_x509_crl(&der) else { continue };
            found.end = found.end.into_iter().chain(list.next_update()).min();
            // The list of an intermediate authority has no issuer here: clients bring that.
            let mut issuers = authorities.iter().filter(|authority| authority.subject() == list.issuer()).peekable();
            found.is_forged |= issuers.peek().is_some()
                && issuers.all(|issuer| {
                    list.verify_signature(issuer.public_key()) == Err(X509Error::SignatureVerificationError)
                });
        }
        found
    }

    /// Returns why clients are refused at present; `None` if the lists are valid.
    pub(super) fn problem(&self) -> Option<String> {
        let ended = self.end.filter(|end| *end <= ASN1Time::now()).map(|end| format!("ended at {end}"));
        let why = ended.or_else(|| self.is_forged.then(|| "has a wrong signature".to_owned()))?;
        Some(format!(
            "a revocation list in tls.clientCaSecretName {why}, so all certificates of its authority are refused"
        ))
    }
}
