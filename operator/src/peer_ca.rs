//! The certificate authority for connections between brokers, and from the operator to brokers.
//!
//! The operator keeps one [`Authority`] per cluster in Secret `<name>-peer-ca`, whose key is never mounted in a broker. It
//! issues two kinds of [`Leaf`]: one that all brokers share, and one for the operator. [`crate::rotation`] replaces it.
//! `covey local` has its authority in a directory. Invariant: a leaf names its role in a URI, and only this URI decides
//! what its holder may do.

use std::panic::{AssertUnwindSafe, catch_unwind};

use covey_contract::names;
use jiff::{Span, Timestamp, tz::TimeZone};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, string::Ia5String,
};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use x509_parser::prelude::{FromDer as _, GeneralName, ParsedExtension, X509Certificate};

const CA_YEARS: i32 = 10;
const LEAF_DAYS: i32 = 365;
/// A leaf is renewed when it is valid for fewer days than this.
const RENEW_BEFORE_DAYS: i64 = 30;

/// Why a key or certificate could not be made or read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to create a certificate: {0}")]
    Make(#[from] rcgen::Error),
    #[error("failed to read a certificate: {0}")]
    Read(String),
    #[error("the subject of the peer authority has a character or an attribute that cannot be written")]
    Subject,
    #[error("failed to compute a certificate's dates: {0}")]
    Time(#[from] jiff::Error),
}

/// A cluster's certificate authority.
pub struct Authority {
    certificate: String,
    key: KeyPair,
}

impl std::fmt::Debug for Authority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Authority").finish_non_exhaustive()
    }
}

/// A certificate and its key, as PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Leaf {
    pub certificate: String,
    pub key: String,
}

impl std::fmt::Debug for Leaf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leaf").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates an authority that is valid for ten years from `now`.
    ///
    /// # Errors
    /// If the key or the certificate cannot be created.
    pub fn generate(cluster_uid: &str, now: Timestamp) -> Result<Self, Error> {
        let key = KeyPair::generate()?;
        let mut params = params(&format!("covey peer CA {cluster_uid}"), now, Span::new().years(CA_YEARS))?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?.pem();
        Ok(Self { certificate, key })
    }

    /// Reads an authority from its certificate and private key, both as PEM.
    ///
    /// # Errors
    /// If either cannot be parsed.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, Error> {
        let key = KeyPair::from_pem(key)?;
        Issuer::from_ca_cert_pem(certificate, &key)?;
        Ok(Self { certificate: certificate.to_owned(), key })
    }

    /// Returns the certificate as PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Returns the private key as PEM.
    pub fn key(&self) -> String {
        self.key.serialize_pem()
    }

    /// Issues the certificate that the brokers share: URI `covey://<uid>/broker`, DNS name `names::PEER_TLS_NAME`,
    /// valid for 365 days.
    ///
    /// # Errors
    /// If the key or the certificate cannot be created.
    pub fn issue_broker(&self, cluster_uid: &str, now: Timestamp) -> Result<Leaf, Error> {
        self.issue(&names::broker_uri(cluster_uid), Some(names::PEER_TLS_NAME), now)
    }

    /// Issues the operator's certificate: URI `covey://<uid>/operator`, valid for 365 days. It has no DNS name, so that
    /// it cannot be used as a broker's.
    ///
    /// # Errors
    /// If the key or the certificate cannot be created.
    pub fn issue_operator(&self, cluster_uid: &str, now: Timestamp) -> Result<Leaf, Error> {
        self.issue(&names::operator_uri(cluster_uid), None, now)
    }

    fn issue(&self, uri: &str, dns: Option<&str>, now: Timestamp) -> Result<Leaf, Error> {
        let key = KeyPair::generate()?;
        let mut params = params(uri, now, Span::new().days(LEAF_DAYS))?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.subject_alt_names = vec![SanType::URI(Ia5String::try_from(uri)?)];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if let Some(dns) = dns {
            params.subject_alt_names.push(SanType::DnsName(Ia5String::try_from(dns)?));
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, &self.key)?;
        // rcgen reads subjects that it panics on when it writes them, and the owner of the namespace can replace the authority.
        let signed = catch_unwind(AssertUnwindSafe(|| params.signed_by(&key, &issuer))).map_err(|_| Error::Subject)?;
        let certificate = signed?.pem();
        Ok(Leaf { certificate, key: key.serialize_pem() })
    }

    /// Returns whether this authority issued `leaf` (PEM), and [`is_usable`] holds.
    pub fn vouches_for(&self, leaf: &str, uri: &str, now: Timestamp) -> bool {
        is_usable(leaf, uri, now) && has_issued(&self.certificate, leaf)
    }

    /// Returns the authorities that brokers trust, as PEM: this one, and the first one of `previous` if it is another.
    pub fn bundle(&self, previous: Option<&str>) -> String {
        let previous = previous
            .and_then(|bundle| certificates(bundle).next())
            .filter(|other| other.trim() != self.certificate.trim());
        previous.map_or_else(|| self.certificate.clone(), |other| format!("{}{other}", self.certificate))
    }
}

/// Returns whether a certificate (PEM) is for `uri`, and valid for more than 30 days after `now`. An authority outlives its
/// cluster's uid if its Secret is adopted or restored, so the URI must be checked.
pub fn is_usable(leaf: &str, uri: &str, now: Timestamp) -> bool {
    der(leaf).is_ok_and(|leaf| has_uri(&leaf, uri)) && seconds_left(leaf, now) > RENEW_BEFORE_DAYS * 86_400
}

/// Returns whether the authority with this certificate issued `leaf`, both as PEM.
pub fn has_issued(authority: &str, leaf: &str) -> bool {
    let (Ok(authority), Ok(leaf)) = (der(authority), der(leaf)) else { return false };
    let (Ok(authority), Ok(leaf)) = (parse(&authority), parse(&leaf)) else { return false };
    authority_key(&leaf).is_some_and(|key| Some(key) == subject_key(&authority))
}

/// Returns the end of a certificate's validity in seconds since the Unix epoch; 0 if the PEM cannot be read.
pub fn not_after(certificate: &str) -> i64 {
    let read = || -> Result<i64, Error> { Ok(parse(&der(certificate)?)?.validity().not_after.timestamp()) };
    read().unwrap_or_default()
}

/// Returns the seconds for which a certificate (PEM) is still valid; 0 or less if it has ended or cannot be read.
pub fn seconds_left(certificate: &str, now: Timestamp) -> i64 {
    not_after(certificate).saturating_sub(now.as_second())
}

/// Returns the certificates of a bundle, each as PEM that ends in a line break.
pub fn certificates(bundle: &str) -> impl Iterator<Item = String> {
    const END: &str = "-----END CERTIFICATE-----";
    let complete = bundle.split_inclusive(END).filter(|one| one.ends_with(END));
    complete.map(|one| format!("{}\n", one.trim_start()))
}

/// Returns whether a certificate (DER) has `uri` among its subject alternative names.
pub fn has_uri(certificate: &[u8], uri: &str) -> bool {
    let Ok(certificate) = parse(certificate) else { return false };
    let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
    names.value.general_names.iter().any(|name| matches!(name, GeneralName::URI(found) if *found == uri))
}

fn params(common_name: &str, now: Timestamp, validity: Span) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::default();
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    params.distinguished_name = name;
    // The start date is fixed. If it came from a clock that runs ahead, the brokers would reject the certificate until that date.
    params.not_before = rcgen::date_time_ymd(2000, 1, 1);
    let last = now.to_zoned(TimeZone::UTC).checked_add(validity)?;
    params.not_after =
        rcgen::date_time_ymd(i32::from(last.year()), last.month().unsigned_abs(), last.day().unsigned_abs());
    Ok(params)
}

fn der(pem: &str) -> Result<CertificateDer<'static>, Error> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|error| Error::Read(error.to_string()))
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    X509Certificate::from_der(der).map(|(_, certificate)| certificate).map_err(|error| Error::Read(error.to_string()))
}

fn authority_key<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref().map(|key| key.0),
        _ => None,
    })
}

fn subject_key<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    fn now() -> Timestamp {
        "2026-06-01T12:00:00Z".parse().unwrap()
    }

    #[test]
    fn leaves_name_their_role_and_only_theirs() {
        let authority = Authority::generate("u-1", now()).unwrap();
        let broker = der(&authority.issue_broker("u-1", now()).unwrap().certificate).unwrap();
        let operator = der(&authority.issue_operator("u-1", now()).unwrap().certificate).unwrap();
        assert!(has_uri(&broker, "covey://u-1/broker") && !has_uri(&broker, "covey://u-1/operator"));
        assert!(has_uri(&operator, "covey://u-1/operator") && !has_uri(&operator, "covey://u-1/broker"));
        assert!(!has_uri(&broker, "covey://u-2/broker"));
        assert!(!has_uri(b"nonsense", "covey://u-1/broker"));
    }

    #[test]
    fn a_certificate_from_a_clock_that_is_ahead_is_valid_at_once() {
        let ahead = Timestamp::from_second(now().as_second() + 400 * 86_400).unwrap();
        let authority = Authority::generate("u-1", ahead).unwrap();
        let begin = parse(&der(&authority.certificate).unwrap()).unwrap().validity().not_before;
        assert!(begin.timestamp() <= now().as_second(), "{begin}");
    }

    #[test]
    fn the_end_of_a_certificate_is_known() {
        let authority = Authority::generate("u-1", now()).unwrap();
        let leaf = authority.issue_operator("u-1", now()).unwrap().certificate;
        let days = |pem: &str| (not_after(pem) - now().as_second()) / 86_400;
        assert!((360..=366).contains(&days(&leaf)), "{}", days(&leaf));
        assert!(days(&authority.bundle(None)) > 3_000);
        assert_eq!(not_after("nonsense"), 0);
    }

    #[test]
    fn a_leaf_is_renewed_with_thirty_days_left_or_under_another_authority() {
        let authority = Authority::generate("u-1", now()).unwrap();
        let leaf = authority.issue_broker("u-1", now()).unwrap().certificate;
        let uri = names::broker_uri("u-1");
        let after = |days: i64| Timestamp::from_second(now().as_second() + days * 86_400).unwrap();
        assert!(authority.vouches_for(&leaf, &uri, now()));
        assert!(authority.vouches_for(&leaf, &uri, after(334)));
        assert!(!authority.vouches_for(&leaf, &uri, after(337)));
        assert!(!Authority::generate("u-1", now()).unwrap().vouches_for(&leaf, &uri, now()));
        assert!(!authority.vouches_for("nonsense", &uri, now()));
    }

    #[test]
    fn a_leaf_of_another_cluster_or_role_is_replaced_although_the_authority_is_the_same() {
        let authority = Authority::generate("u-1", now()).unwrap();
        let leaf = authority.issue_broker("u-1", now()).unwrap().certificate;
        assert!(!authority.vouches_for(&leaf, &names::broker_uri("u-2"), now()));
        assert!(!authority.vouches_for(&leaf, &names::operator_uri("u-1"), now()));
    }

    #[test]
    fn an_authority_survives_its_secret() {
        let authority = Authority::generate("u-1", now()).unwrap();
        let back = Authority::from_pem(authority.certificate(), &authority.key()).unwrap();
        let leaf = back.issue_broker("u-1", now()).unwrap();
        assert!(authority.vouches_for(&leaf.certificate, &names::broker_uri("u-1"), now()));
        assert!(Authority::from_pem("nonsense", &authority.key()).is_err());
    }

    #[test]
    fn an_authority_whose_subject_cannot_be_written_is_an_error() {
        const UTF8_STRING: u8 = 0x0C;
        const PRINTABLE_STRING: u8 = 0x13;
        let authority = Authority::generate("?", now()).unwrap();
        let mut bytes = der(authority.certificate()).unwrap().to_vec();
        let subject = bytes.windows(5).rposition(|text| text == b"covey").unwrap();
        assert_eq!(std::mem::replace(&mut bytes[subject - 2], PRINTABLE_STRING), UTF8_STRING);
        let pem = format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(bytes));
        let replaced = Authority::from_pem(&pem, &authority.key()).unwrap();
        assert!(matches!(replaced.issue_operator("u-1", now()), Err(Error::Subject)));
    }

    #[test]
    fn a_new_authority_is_trusted_beside_the_previous_one() {
        let (old, new) = (Authority::generate("u", now()).unwrap(), Authority::generate("u", now()).unwrap());
        let bundle = new.bundle(Some(old.certificate()));
        assert!(bundle.contains(new.certificate().trim()) && bundle.contains(old.certificate().trim()));
        assert_eq!(new.bundle(Some(&new.bundle(None))), new.certificate());
    }
}
