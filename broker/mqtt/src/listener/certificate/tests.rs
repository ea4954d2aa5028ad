//! Handshakes with certificates that the test makes and replaces.

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CrlDistributionPoint,
    CrlIssuingDistributionPoint, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
    date_time_ymd,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, HandshakeKind, SignatureScheme};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;

/// Serial number of the certificate of the client that is revoked.
const REVOKED: u64 = 7;

struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl Authority {
    fn new() -> Self {
        Self::named("authority")
    }

    fn named(name: &str) -> Self {
        let (key, params) = (KeyPair::generate().unwrap(), Self::params(name));
        let pem = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    fn params(name: &str) -> CertificateParams {
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }

    fn intermediate(&self, serial: u64) -> Self {
        let (key, mut params) = (KeyPair::generate().unwrap(), Self::params("intermediate"));
        params.serial_number = Some(SerialNumber::from(serial));
        let pem = params.signed_by(&key, &self.issuer).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Returns certificate and key, valid until the end of this year.
    fn issue(&self, serial: u64, year: i32) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["broker".into()]).unwrap();
        params.serial_number = Some(SerialNumber::from(serial));
        params.not_after = date_time_ymd(year, 12, 31);
        (params.signed_by(&key, &self.issuer).unwrap().pem(), key.serialize_pem())
    }

    /// Returns a revocation list that ends at the beginning of this year.
    fn revoking(&self, serial: u64, year: i32) -> String {
        self.revoking_during(serial, 2020..year)
    }

    fn revoking_during(&self, serial: u64, years: std::ops::Range<i32>) -> String {
        self.list(serial, years, None)
    }

    /// Returns a revocation list. With `uri` it is one partition of the lists of this authority.
    fn list(&self, serial: u64, years: std::ops::Range<i32>, uri: Option<&str>) -> String {
        let partition = |uri: &str| CrlIssuingDistributionPoint {
            distribution_point: CrlDistributionPoint { uris: vec![uri.to_owned()] },
            scope: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(years.start, 1, 1),
            next_update: date_time_ymd(years.end, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: uri.map(partition),
            revoked_certs: vec![RevokedCertParams {
                serial_number: SerialNumber::from(serial),
                revocation_time: date_time_ymd(2020, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap().pem().unwrap()
    }

    fn write(&self, folder: &TempDir, year: i32) {
        let (certificate, key) = self.issue(1, year);
        std::fs::write(folder.path().join(names::TLS_CERT), certificate).unwrap();
        std::fs::write(folder.path().join(names::TLS_KEY), key).unwrap();
    }

    /// Returns a client that trusts this authority and presents a certificate of it with this serial number.
    fn client(&self, serial: Option<u64>) -> Arc<ClientConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.pem.as_bytes()).unwrap()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_protocol_versions(&[&TLS13, &TLS12]).unwrap().with_root_certificates(roots);
        let Some(serial) = serial else { return Arc::new(builder.with_no_client_auth()) };
        let (certificate, key) = self.issue(serial, 2999);
        let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
        Arc::new(builder.with_client_auth_cert(chain, key).unwrap())
    }
}

fn tickets() -> Tickets {
    Tickets::new(Arc::new(|| b"of the cluster".to_vec()))
}

fn open(folder: &TempDir, client_auth: ClientAuth) -> Certificate {
    Certificate::open(&Listener { client_auth, ..Listener::new("mqtts", 8883) }, folder.path(), tickets())
}

/// Returns a certificate for the name `broker`, and a client that trusts it.
pub(crate) fn trusted() -> (Certificate, Arc<ClientConfig>) {
    let (authority, folder) = (Authority::new(), tempfile::tempdir().unwrap());
    authority.write(&folder, 2999);
    (open(&folder, ClientAuth::None), authority.client(None))
}

/// Connects, and returns how the server has made the session.
async fn connect(certificate: &Certificate, client: &Arc<ClientConfig>) -> io::Result<HandshakeKind> {
    let (near, far) = duplex(64 * 1024);
    let config = Arc::clone(&certificate.material(None).ok_or(io::ErrorKind::NotFound)?.config);
    let serving = async {
        let mut server = TlsAcceptor::from(config).accept(far).await?;
        server.write_all(b"x").await?;
        server.flush().await?;
        let kind = server.get_ref().1.handshake_kind();
        io::Result::Ok((kind, server))
    };
    let dialling = async {
        let name = "broker".try_into().unwrap();
        let mut client = TlsConnector::from(Arc::clone(client)).connect(name, near).await?;
        // The ticket comes in front of the data.
        client.read_u8().await?;
        io::Result::Ok(client)
    };
    let (served, dialled) = tokio::join!(serving, dialling);
    dialled?;
    Ok(served?.0.unwrap())
}

#[test]
fn a_certificate_that_is_in_use_after_its_end_is_a_problem() {
    let (authority, folder) = (Authority::new(), tempfile::tempdir().unwrap());
    authority.write(&folder, 2020);
    let certificate = open(&folder, ClientAuth::None);
    assert_eq!(certificate.status().problem, "clients refuse the loaded certificate, which has expired");
    authority.write(&folder, 2999);
    certificate.reload();
    assert_eq!(certificate.status().problem, "");
}

#[test]
fn the_end_of_a_chain_is_that_of_its_first_certificate_to_expire() {
    let (authority, folder) = (Authority::new(), tempfile::tempdir().unwrap());
    authority.write(&folder, 2999);
    let file = folder.path().join(names::TLS_CERT);
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + &authority.issue(2, 2100).0).unwrap();
    let ends = open(&folder, ClientAuth::None).status().not_after;
    assert_eq!(ends, date_time_ymd(2100, 12, 31).unix_timestamp());

    let mut root = CertificateParams::new(vec![]).unwrap();
    root.not_after = date_time_ymd(2021, 9, 30);
    let root = root.self_signed(&KeyPair::generate().unwrap()).unwrap().pem();
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + &root).unwrap();
    assert_eq!(open(&folder, ClientAuth::None).status().not_after, ends, "clients do not take a root from the chain");
}

#[tokio::test]
async fn a_new_certificate_is_used_and_a_bad_one_is_not() {
    let (authority, folder) = (Authority::new(), tempfile::tempdir().unwrap());
    let client = authority.client(None);
    let certificate = open(&folder, ClientAuth::None);
    assert!(certificate.status().problem.contains("failed to read tls.crt"), "{:?}", certificate.status());
    assert_eq!(connect(&certificate, &client).await.unwrap_err().kind(), io::ErrorKind::NotFound);

    authority.write(&folder, 2998);
    certificate.reload();
    let first = certificate.status();
    assert_eq!((first.fingerprint.len(), first.problem.as_str()), (64, ""));
    connect(&certificate, &client).await.unwrap();

    authority.write(&folder, 2999);
    certificate.reload();
    let second = certificate.status();
    assert!(second.fingerprint != first.fingerprint && second.not_after > first.not_after);

    let (_, other_key) = authority.issue(1, 2999);
    for (file, text, problem) in [
        (names::TLS_KEY, other_key.as_str(), "certificate and key"),
        (names::TLS_KEY, "no key", "failed to parse tls.key"),
        (names::TLS_CERT, "", "tls.crt has no certificate"),
    ] {
        let good = std::fs::read(folder.path().join(file)).unwrap();
        std::fs::write(folder.path().join(file), text).unwrap();
        certificate.reload();
        let status = certificate.status();
        assert!(status.problem.contains(problem), "{status:?}");
        assert_eq!(status.fingerprint, second.fingerprint);
        connect(&certificate, &client).await.unwrap();
        std::fs::write(folder.path().join(file), good).unwrap();
        certificate.reload();
        assert_eq!(certificate.status(), second);
    }
    authority.write(&folder, 2020);
    certificate.reload();
    assert_eq!(certificate.status().problem, "the certificate has expired");
    assert_eq!(certificate.status().fingerprint, second.fingerprint);
}

#[tokio::test]
async fn a_client_resumes_its_session_on_another_node() {
    let (authority, folder) = (Authority::new(), tempfile::tempdir().unwrap());
    authority.write(&folder, 2999);
    let (one, other) = (open(&folder, ClientAuth::None), open(&folder, ClientAuth::None));
    let client = authority.client(None);
    assert_eq!(connect(&one, &client).await.unwrap(), HandshakeKind::Full);
    assert_eq!(connect(&other, &client).await.unwrap(), HandshakeKind::Resumed);
}

#[tokio::test]
async fn a_session_of_another_listener_stands_for_no_certificate() {
    let (authority, folder) = (Authority::new(), tempfile::tempdir().unwrap());
    authority.write(&folder, 2999);
    std::fs::write(folder.path().join(names::CLIENT_CA), &authority.pem).unwrap();
    let (open_to_all, strict) = (open(&folder, ClientAuth::None), open(&folder, ClientAuth::Required));
    let client = authority.client(None);
    assert_eq!(connect(&open_to_all, &client).await.unwrap(), HandshakeKind::Full);
    // A ticket is used once, and every connection gives another one.
    for _ in 0..2 {
        assert_eq!(connect(&open_to_all, &client).await.unwrap(), HandshakeKind::Resumed);
    }
    assert!(connect(&strict, &client).await.is_err());
}

#[tokio::test]
async fn a_chain_that_is_padded_is_refused() {
    let (authority, folder) = (Authority::new(), tempfile::tempdir().unwrap());
    authority.write(&folder, 2999);
    std::fs::write(folder.path().join(names::CLIENT_CA), &authority.pem).unwrap();
    let (listener, mut client) = (open(&folder, ClientAuth::Required), ClientConfig::clone(&authority.client(Some(1))));
    let own = client.client_auth_cert_resolver.resolve(&[], &[SignatureScheme::ECDSA_NISTP256_SHA256]).unwrap();
    for (padding, bytes, is_admitted) in [(16, 900, true), (17, 0, false), (1, 16 << 10, false)] {
        let mut padded = CertifiedKey::clone(&own);
        padded.cert.resize(1 + padding, vec![0; bytes].into());
        client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(padded));
        assert_eq!(connect(&listener, &Arc::new(client.clone())).await.is_ok(), is_admitted, "{padding}");
    }
}

/// webpki would try every order of these authorities.
#[tokio::test]
async fn a_chain_that_repeats_a_subject_often_is_refused() {
    let (authority, folder) = (Authority::new(), tempfile::tempdir().unwrap());
    authority.write(&folder, 2999);
    std::fs::write(folder.path().join(names::CLIENT_CA), &authority.pem).unwrap();
    let (listener, mut client) = (open(&folder, ClientAuth::Required), ClientConfig::clone(&authority.client(Some(1))));
    let own = client.client_auth_cert_resolver.resolve(&[], &[SignatureScheme::ECDSA_NISTP256_SHA256]).unwrap();
    for (names, is_admitted) in [("abcdefgh", true), ("aaabc", true), ("aaaa", false), ("aabbcc", false)] {
        let others = names.chars().map(|name| Authority::named(&name.to_string()).pem);
        let mut chain = CertifiedKey::clone(&own);
        chain.cert.extend(others.map(|pem| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()));
        client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(chain));
        assert_eq!(connect(&listener, &Arc::new(client.clone())).await.is_ok(), is_admitted, "{names}");
    }
}

#[tokio::test]
async fn clients_prove_who_they_are_where_they_have_to() {
    let (authority, folder) = (Authority::new(), tempfile::tempdir().unwrap());
    authority.write(&folder, 2999);
    std::fs::write(folder.path().join(names::CLIENT_CA), &authority.pem).unwrap();
    let (without, valid, revoked) = (None, Some(1), Some(REVOKED));
    let required = open(&folder, ClientAuth::Required);
    let optional = open(&folder, ClientAuth::Optional);
    let admits = async |certificate: &Certificate, serial| {
        let client = authority.client(serial);
        let admitted = connect(certificate, &client).await.is_ok();
        // A session is never resumed, because the certificate would not be checked again.
        admitted && connect(certificate, &client).await.unwrap() == HandshakeKind::Full
    };
    assert!(admits(&required, valid).await && admits(&required, revoked).await);
    assert!(!admits(&required, without).await && admits(&optional, without).await);

    let mut of_other_authority = ClientConfig::clone(&authority.client(without));
    of_other_authority.client_auth_cert_resolver = Authority::new().client(valid).client_auth_cert_resolver.clone();
    assert!(connect(&optional, &Arc::new(of_other_authority)).await.is_err());

    let list = authority.revoking(REVOKED, 2999);
    std::fs::write(folder.path().join(names::CLIENT_CRL), list).unwrap();
    required.reload();
    assert_eq!(required.status().problem, "");
    assert!(admits(&required, valid).await && !admits(&required, revoked).await);

    std::fs::remove_file(folder.path().join(names::TLS_KEY)).unwrap();
    optional.reload();
    assert!(admits(&optional, valid).await && !admits(&optional, revoked).await, "with the former certificate");
}

#[test]
fn connected_clients_are_refused_by_new_files_and_by_no_broken_one() {
    let (authority, other, folder) = (Authority::new(), Authority::named("other"), tempfile::tempdir().unwrap());
    authority.write(&folder, 2999);
    let both = format!("{}{}", authority.pem, other.pem);
    std::fs::write(folder.path().join(names::CLIENT_CA), &both).unwrap();
    let listener = open(&folder, ClientAuth::Required);
    let first = listener.material(None).unwrap();
    let track = |authority: &Authority, serial| {
        let own = CertificateDer::from_pem_slice(authority.issue(serial, 2999).0.as_bytes()).unwrap();
        listener.track(&[own], &first)
    };
    let refused_after = |file, text: &str| {
        std::fs::write(folder.path().join(file), text).unwrap();
        listener.reload();
        listener.verify_clients()
    };
    let clients = [track(&authority, 1), track(&authority, REVOKED), track(&other, 1)];
    for (what, file, text) in [
        ("no authority", names::CLIENT_CA, String::new()),
        ("cut off", names::CLIENT_CA, both.chars().take(both.len() - 100).collect()),
        ("as before", names::CLIENT_CA, both.clone()),
        ("damaged", names::CLIENT_CRL, "<html>".to_owned()),
        ("outdated", names::CLIENT_CRL, authority.revoking(1, 2021)),
        ("forged", names::CLIENT_CRL, Authority::new().revoking(1, 2999)),
    ] {
        assert_eq!(refused_after(file, &text), 0, "{what}");
    }
    assert_eq!(refused_after(names::CLIENT_CRL, &authority.revoking(REVOKED, 2999)), 1, "the other one has no list");
    assert!(clients[1].refusal().unwrap().contains("Revoked"), "{:?}", clients[1].refusal());
    let late = track(&authority, REVOKED);
    assert_eq!([listener.verify_clients(), listener.verify_clients()], [1, 0], "its handshake had the first files");
    assert_eq!(refused_after(names::CLIENT_CA, &authority.pem), 1);
    assert_eq!(clients.each_ref().map(|client| client.refusal().is_some()), [false, true, true]);
    drop((clients, late));
    listener.verify_clients();
    assert_eq!(listener.0.clients.count(), 0);
}

/// A listener that demands certificates, whose own one is of `root`.
struct Strict {
    root: Authority,
    folder: TempDir,
    listener: Certificate,
}

impl Strict {
    /// It trusts `root` and these other authorities.
    fn new(others: &str) -> Self {
        let (root, folder) = (Authority::new(), tempfile::tempdir().unwrap());
        root.write(&folder, 2999);
        std::fs::write(folder.path().join(names::CLIENT_CA), format!("{}{others}", root.pem)).unwrap();
        let listener = open(&folder, ClientAuth::Required);
        Self { root, folder, listener }
    }

    fn load(&self, lists: &[String]) {
        std::fs::write(self.folder.path().join(names::CLIENT_CRL), lists.concat()).unwrap();
        self.listener.reload();
    }

    /// Returns whether it admits a client that presents a new certificate of `issuer`, and that of `issuer` itself.
    async fn admits(&self, issuer: &Authority, serial: u64) -> bool {
        let mut client = ClientConfig::clone(&self.root.client(None));
        client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(chain_of(issuer, serial)));
        connect(&self.listener, &Arc::new(client)).await.is_ok()
    }
}

fn chain_of(issuer: &Authority, serial: u64) -> CertifiedKey {
    let (own, key) = issuer.issue(serial, 2999);
    let chain = parse((own + &issuer.pem).as_bytes(), "chain").unwrap();
    CertifiedKey::from_der(chain, PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap(), &default_provider()).unwrap()
}

#[tokio::test]
async fn a_revoked_intermediate_admits_no_client_and_keeps_none() {
    for keeps_its_list in [true, false] {
        let it = Strict::new("");
        let intermediate = it.root.intermediate(REVOKED);
        let (own_list, revocation) = (intermediate.revoking(99, 2999), it.root.revoking(REVOKED, 2999));
        let [other, ended] = [2999, 2021].map(|year| it.root.revoking(99, year));
        for (what, of_root) in [("no list", String::new()), ("it has ended", ended), ("another serial number", other)] {
            it.load(&[of_root, own_list.clone()]);
            assert!(it.admits(&intermediate, 1).await && !it.admits(&intermediate, 99).await, "{what}");
        }
        let _connected = it.listener.track(&chain_of(&intermediate, 1).cert, &it.listener.material(None).unwrap());
        it.load(&[revocation, if keeps_its_list { own_list } else { String::new() }]);
        assert!(!it.admits(&intermediate, 1).await && it.admits(&it.root, 1).await);
        assert_eq!((it.listener.verify_clients(), it.listener.status().problem.as_str()), (1, ""));
    }
}

#[tokio::test]
async fn the_newest_list_of_an_authority_counts_and_an_older_one_is_a_problem() {
    let it = Strict::new("");
    let (old, new) = (it.root.revoking_during(1, 2020..2999), it.root.revoking_during(REVOKED, 2021..2999));
    for (lists, is_problem) in [([&old, &new], true), ([&new, &old], true), ([&new, &new], false)] {
        it.load(&lists.map(String::clone));
        assert!(it.admits(&it.root, 1).await && !it.admits(&it.root, REVOKED).await);
        assert_eq!(it.listener.status().problem.contains("several revocation lists"), is_problem);
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_refused_because_its_authority_has_no_list_is_a_problem() {
    let other = Authority::named("other");
    let it = Strict::new(&other.pem);
    it.load(&[it.root.revoking(REVOKED, 2999)]);
    assert!(!it.admits(&Authority::named("stranger"), 1).await && !it.admits(&Authority::named("other"), 1).await);
    assert_eq!(it.listener.status().problem, "", "these are of no trusted authority");
    assert!(!it.admits(&other, 1).await);
    assert!(it.listener.status().problem.contains("has no revocation list"), "{:?}", it.listener.status());
    tokio::time::advance(Duration::from_hours(1)).await;
    assert_eq!(it.listener.status().problem, "");
    assert!(!it.admits(&other, 1).await);
    it.load(&[it.root.revoking(REVOKED, 2999), other.revoking(REVOKED, 2999)]);
    assert!(it.admits(&other, 1).await);
    assert_eq!(it.listener.status().problem, "");
}

#[test]
fn a_forged_list_keeps_no_client_that_other_files_refuse() {
    let (namesake, other, removed) = (Authority::new(), Authority::named("other"), Authority::named("removed"));
    let strict = Strict::new(&format!("{}{}{}", namesake.pem, other.pem, removed.pem));
    let first = strict.listener.material(None).unwrap();
    let clients = [(&strict.root, 1), (&namesake, 1), (&other, 1), (&other, REVOKED), (&removed, 1)]
        .map(|(issuer, serial)| strict.listener.track(&chain_of(issuer, serial).cert, &first));
    let kept = format!("{}{}{}", strict.root.pem, namesake.pem, other.pem);
    std::fs::write(strict.folder.path().join(names::CLIENT_CA), kept).unwrap();
    strict.load(&[Authority::new().revoking(1, 2999), other.revoking(REVOKED, 2999)]);
    strict.listener.verify_clients();
    assert_eq!(clients.map(|client| client.refusal().is_some()), [false, false, false, true, true]);
}

#[tokio::test]
async fn a_certificate_that_names_no_list_is_looked_up_in_every_partition() {
    let strict = Strict::new("");
    let (root, newer) = (&strict.root, strict.root.list(8, 2021..2999, Some("http://crl.example.org/2")));
    for older in [None, Some("http://crl.example.org/1")] {
        strict.load(&[newer.clone(), root.list(REVOKED, 2020..2999, older)]);
        assert!(!strict.admits(root, REVOKED).await, "{older:?}");
        assert!(!strict.admits(root, 8).await && strict.admits(root, 1).await, "{older:?}");
        assert_eq!(strict.listener.status().problem, "");
    }
}

#[tokio::test]
async fn an_unusable_list_admits_nobody_and_hides_no_revocation_on_another_one() {
    let strict = Strict::new("");
    let (root, forger, intermediate) = (&strict.root, Authority::new(), strict.root.intermediate(2));
    let first = strict.listener.material(None).unwrap();
    let (one, two) = (Some("http://crl.example.org/1"), Some("http://crl.example.org/2"));
    for (what, issuer, lists) in [
        ("forged, newer", root, [forger.list(8, 2021..2999, one), root.list(REVOKED, 2020..2999, two)]),
        ("forged, older", root, [forger.list(8, 2019..2999, one), root.list(REVOKED, 2020..2999, two)]),
        ("ended, newer", root, [root.list(8, 2021..2022, one), root.list(REVOKED, 2020..2999, two)]),
        ("ended, older", root, [root.list(8, 2019..2022, one), root.list(REVOKED, 2020..2999, two)]),
        ("forged, of the root", &intermediate, [forger.revoking(8, 2999), intermediate.revoking(REVOKED, 2999)]),
    ] {
        let clients = [1, REVOKED].map(|serial| strict.listener.track(&chain_of(issuer, serial).cert, &first));
        strict.load(&lists);
        strict.listener.verify_clients();
        assert_eq!(clients.map(|client| client.refusal().is_some()), [false, true], "{what}");
        assert!(!strict.admits(issuer, 1).await, "{what}");
    }
}

#[tokio::test]
async fn a_partition_that_has_ended_still_revokes_an_intermediate_and_refuses_no_other() {
    let strict = Strict::new("");
    let (root, kept, revoked) = (&strict.root, strict.root.intermediate(2), strict.root.intermediate(REVOKED));
    let of_root =
        [root.revoking_during(8, 2021..2999), root.list(REVOKED, 2020..2022, Some("http://crl.example.org/1"))];
    for (intermediate, is_admitted) in [(kept, true), (revoked, false)] {
        strict.load(&[of_root.concat(), intermediate.revoking(8, 2999)]);
        assert_eq!(strict.admits(&intermediate, 1).await, is_admitted);
    }
}
