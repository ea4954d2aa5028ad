//! Clients that prove with a certificate who they are.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use covey_codec::ReasonCode;
use covey_tests::client::{Client, Options};
use covey_tests::local::{Local, free_ports};
use covey_tests::{Result, wait};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::listeners::tunnel;
use super::{folder, tls_secret};

/// Serial numbers of the certificates.
const GOOD: u64 = 1;
const REVOKED: u64 = 2;
const SPARED: u64 = 4;

const USERS: &str = r#"---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {name: line-7}
spec:
  clusterRef: {name: prod}
  authentication: {x509: {dnsName: line-7.example}}
  acl: [{allow: [Publish], topics: ["{username}/#"]}]
---
apiVersion: covey.io/v1alpha1
kind: MqttUser
metadata: {name: worker}
spec:
  clusterRef: {name: prod}
"#;

pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub(super) pem: String,
}

impl Authority {
    pub(super) fn new() -> Result<Self> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(vec![])?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let pem = params.self_signed(&key)?.pem();
        Ok(Self { issuer: Issuer::new(params, key), pem })
    }

    /// Returns certificate and key.
    pub(super) fn issue(&self, name: &str, serial: u64) -> Result<(String, String)> {
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(vec![name.to_owned()])?;
        params.serial_number = Some(SerialNumber::from(serial));
        Ok((params.signed_by(&key, &self.issuer)?.pem(), key.serialize_pem()))
    }

    /// Returns a client of the brokers that `server` has certified, with a certificate of this authority.
    fn client(&self, server: &Self, name: &str, serial: u64) -> Result<Arc<ClientConfig>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(server.pem.as_bytes())?)?;
        let (certificate, key) = self.issue(name, serial)?;
        let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes())?];
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let client = client.with_root_certificates(roots);
        Ok(Arc::new(client.with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(key.as_bytes())?)?))
    }

    /// Returns a revocation list that ends in the year `until`.
    fn revoking(&self, serials: &[u64], until: i32) -> Result<String> {
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: date_time_ymd(2026, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2026, 1, 1),
            next_update: date_time_ymd(until, 1, 2),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer)?.pem()?)
    }

    /// Writes a cluster that trusts this authority and has this revocation list.
    fn write(&self, file: &Path, (certificate, key): &(String, String), list: &str) -> Result<()> {
        let indented = |pem: &str| pem.replace('\n', "\n    ");
        let text = format!(
            "apiVersion: covey.io/v1alpha1\nkind: MqttCluster\nmetadata: {{name: prod}}\nspec:\n  replicas: 1\n  \
             listeners:\n  - {{name: mqtt, port: 1883}}\n  - {{name: mqtts, protocol: mqtts, port: 8883, \
             tls: {{secretName: prod-tls, clientAuth: Required, clientCaSecretName: clients}}}}\n{USERS}---\n\
             apiVersion: v1\nkind: Secret\nmetadata: {{name: clients}}\nstringData:\n  ca.crt: |\n    {}\n  \
             ca.crl: |\n    {}\n{}",
            indented(&self.pem),
            indented(list),
            tls_secret(certificate, key)
        );
        Ok(std::fs::write(file, text)?)
    }
}

#[tokio::test]
async fn a_certificate_stands_for_a_password_until_it_is_revoked() -> Result<()> {
    let (folder, authority, other) = (folder().await?, Authority::new()?, Authority::new()?);
    let (file, server) = (folder.path().join("cluster.yaml"), authority.issue("localhost", 3)?);
    authority.write(&file, &server, &authority.revoking(&[REVOKED], 2999)?)?;
    let local = Local::start(&file, &folder.path().join("data"), free_ports(2)?).await?;
    let through = |client| tunnel(local.listener(0, 1), true, false, client);
    let named = |username: &str| Options { username: Some(username.to_owned()), ..Options::anonymous("c2") };
    let refusal = async |address: &str, options: &Options| {
        let (_, answer) = Client::answered(address, options).await?;
        Result::Ok(answer.reason)
    };

    let line = through(authority.client(&authority, "line-7.example", GOOD)?).await?;
    let (mut client, _) = Client::admitted(&line, &Options::anonymous("c1")).await?;
    assert_ne!(client.publish("line-7/state", "x").await?, ReasonCode::NotAuthorized);
    assert_eq!(client.publish("worker/state", "x").await?, ReasonCode::NotAuthorized);
    Client::admitted(&line, &named("line-7")).await?.0.leave().await?;
    assert_eq!(refusal(&line, &named("worker")).await?, ReasonCode::BadUserNameOrPassword);

    // A certificate of no user opens the port only, and a user with a certificate has no password.
    let gate = through(authority.client(&authority, "gate.example", GOOD)?).await?;
    assert_eq!(refusal(&gate, &Options::anonymous("c2")).await?, ReasonCode::BadUserNameOrPassword);
    assert_eq!(refusal(&gate, &named("line-7")).await?, ReasonCode::BadUserNameOrPassword);
    Client::admitted(&gate, &Options::new("w1", "worker", &local.password("worker")?)).await?.0.leave().await?;
    let guess = Options::new("c2", "line-7", "");
    assert_eq!(refusal(&local.address(0), &guess).await?, ReasonCode::BadUserNameOrPassword);

    for refused in
        [authority.client(&authority, "line-7.example", REVOKED)?, other.client(&authority, "line-7.example", GOOD)?]
    {
        assert!(Client::open(&through(refused).await?, &Options::anonymous("c2")).await.is_err());
    }
    let spared = through(authority.client(&authority, "line-7.example", SPARED)?).await?;
    let (mut spared, _) = Client::admitted(&spared, &Options::anonymous("c3")).await?;
    authority.write(&file, &server, &authority.revoking(&[REVOKED, GOOD], 2999)?)?;
    assert_eq!(client.closed(Duration::from_secs(30)).await?, Some(ReasonCode::NotAuthorized));
    assert_ne!(spared.publish("line-7/state", "x").await?, ReasonCode::NotAuthorized);
    let counted = "mqtt_broker_connections_closed_total{reason=\"certificate\"} 1";
    assert!(local.metrics(0).await?.lines().any(|line| line == counted));
    let log = std::fs::read_to_string(local.log(0))?;
    assert!(log.contains("the client's certificate is no longer accepted: Revoked"), "{log}");
    let is_refused = async || Client::open(&line, &Options::anonymous("c2")).await.is_err().then_some(());
    wait::until("the revoked certificate is refused", Duration::from_secs(15), is_refused).await?;
    local.stop().await
}

#[tokio::test]
async fn a_damaged_outdated_or_forged_revocation_list_admits_no_revoked_certificate() -> Result<()> {
    let (folder, authority) = (folder().await?, Authority::new()?);
    let (file, server) = (folder.path().join("cluster.yaml"), authority.issue("localhost", 3)?);
    authority.write(&file, &server, &authority.revoking(&[REVOKED], 2999)?)?;
    let local = Local::start(&file, &folder.path().join("data"), free_ports(2)?).await?;
    let enters = async |serial| {
        let address =
            tunnel(local.listener(0, 1), true, false, authority.client(&authority, "line-7.example", serial)?).await?;
        Result::Ok(Client::open(&address, &Options::anonymous("c1")).await.is_ok())
    };
    let reloads = || {
        let log = std::fs::read_to_string(local.log(0)).unwrap_or_default();
        log.matches("certificate loaded").count() + log.matches("failed to load the certificate").count()
    };
    for (what, list, good_enters) in [
        ("damaged", "<html>".to_owned(), true),
        ("outdated", authority.revoking(&[], 2026)?, false),
        ("forged", Authority::new()?.revoking(&[], 2999)?, false),
    ] {
        let before = reloads();
        authority.write(&file, &server, &list)?;
        wait::until("the list is read", Duration::from_secs(15), async || (reloads() > before).then_some(())).await?;
        assert_eq!((enters(REVOKED).await?, enters(GOOD).await?), (false, good_enters), "{what}");
        let reports = async |value| {
            let line = format!("mqtt_broker_tls_certificate_unusable{{listener=\"mqtts\"}} {value}");
            wait::until(&line, Duration::from_secs(15), async || local.metrics(0).await.ok()?.find(&line)).await
        };
        reports(1).await.map_err(|error| error.context(what))?;
        authority.write(&file, &server, &authority.revoking(&[REVOKED], 2999)?)?;
        reports(0).await?;
    }
    local.stop().await
}
