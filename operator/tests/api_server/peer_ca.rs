//! The operator replaces the peer authority of three real brokers while a thousand clients receive messages.

use std::cell::Cell;
use std::time::Duration;

use covey_contract::{names, tls};
use covey_operator::admin::{self, Credentials};
use covey_operator::lease::WritePermit;
use covey_operator::peer_ca::{Authority, Leaf};
use covey_tests::client::{Client, Options};
use covey_tests::crowd::{allow_many_sockets, deliver_until};
use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::passes::create_user;
use super::real::{self, ORDINALS, secret, text};
use super::server::Server;
use super::{clusters, started_alone, until};

const CLIENTS: usize = 1000;
const LIMIT: Duration = Duration::from_secs(10);

async fn peer_tls(server: &Server) -> Secret {
    secret(&server.client, "default", "prod-peer-tls").await.unwrap()
}

/// Returns the credentials of a broker that has mounted this Secret.
fn as_broker(mounted: &Secret) -> Credentials {
    let leaf = Leaf { certificate: text(mounted, names::TLS_CERT), key: text(mounted, names::TLS_KEY) };
    Credentials { cluster_uid: mounted.owner_references()[0].uid.clone(), ca: text(mounted, names::TLS_CA), leaf }
}

/// Returns credentials of an operator from the authority that signs now.
async fn as_operator(server: &Server) -> Credentials {
    let broker = as_broker(&peer_tls(server).await);
    let stored = secret(&server.client, "default", "prod-peer-ca").await.unwrap();
    let authority = Authority::from_pem(&text(&stored, names::TLS_CERT), &text(&stored, names::TLS_KEY)).unwrap();
    Credentials { leaf: authority.issue_operator(&broker.cluster_uid, Timestamp::now()).unwrap(), ..broker }
}

/// Asks each broker on a new connection which certificates it uses.
async fn ask_all(port: u16, credentials: &Credentials) -> Vec<Result<String, admin::Error>> {
    let mut answers = vec![];
    for host in ORDINALS.map(|ordinal| real::ip(ordinal).to_string()) {
        let mut client = admin::Client::new(&host, port, credentials, WritePermit::permanent(), LIMIT).unwrap();
        answers.push(client.status(LIMIT).await.map(|status| status.certificates));
    }
    answers
}

/// Returns the number of brokers that complete a handshake on their peer port: only then do they answer that it lacks the admin service.
async fn accepting(credentials: &Credentials) -> usize {
    let errors = ask_all(names::PORT_PEER, credentials).await.into_iter().filter_map(Result::err);
    errors
        .filter(|error| matches!(error, admin::Error::Refused(status) if status.code() == tonic::Code::Unimplemented))
        .count()
}

/// Mounts the next certificates that the operator writes, and returns them once all brokers use them. Kubelets deliver them at
/// different times, so a peer that is a step ahead or behind must be able to connect.
async fn step(server: &Server, mounted: &Secret) -> Secret {
    until("the next step", async || peer_tls(server).await.data != mounted.data).await;
    let next = peer_tls(server).await;
    let (ahead, operator) = (as_broker(&next), as_operator(server).await);
    assert_eq!(accepting(&ahead).await, 3, "a peer that is a step ahead");
    real::mount_certificates(server, &next);
    let revision = tls::revision(ahead.leaf.certificate.as_bytes(), ahead.ca.as_bytes());
    let uses = |answer: Result<String, _>| answer.is_ok_and(|used| used == revision);
    until("their use", async || ask_all(names::PORT_ADMIN, &operator).await.into_iter().all(uses)).await;
    assert_eq!(accepting(&as_broker(mounted)).await, 3, "a peer that is a step behind");
    next
}

async fn rotate(server: &Server) {
    let (first, former_operator) = (peer_tls(server).await, as_operator(server).await);
    let ask = Patch::Merge(json!({"metadata": {"annotations": {names::ANNOTATION_ROTATE_CA: "1"}}}));
    clusters(&server.client).patch("prod", &PatchParams::default(), &ask).await.unwrap();
    let mut mounted = first.clone();
    for _ in 0..3 {
        mounted = step(server, &mounted).await;
    }
    let present = as_broker(&mounted);
    assert_eq!(accepting(&present).await, 3);
    // They trust the new authority, so it is the broker that refuses.
    let stolen = |former: Credentials| Credentials { leaf: former.leaf, ..present.clone() };
    assert_eq!(accepting(&stolen(as_broker(&first))).await, 0, "a broker of the former authority");
    let answers = ask_all(names::PORT_ADMIN, &stolen(former_operator)).await;
    assert!(answers.iter().all(Result::is_err), "an operator of the former authority: {answers:?}");
}

#[tokio::test]
#[ignore = "needs KUBERNETES_BIN and COVEY_BINARY"]
async fn the_peer_authority_is_replaced_under_a_thousand_clients() {
    let server = started_alone().await;
    allow_many_sockets().unwrap();
    create_user(&server.client, "device", json!({"acl": [{"allow": ["Publish", "Subscribe"], "topics": ["#"]}]})).await;
    let mut cluster = real::start(&server).await;
    let password = real::password(&server.client, "device").await;
    let subscribe = async |number: usize, filter: &str| {
        let options = Options::new(&format!("d{number}"), "device", &password);
        let (mut client, _) = Client::admitted(&real::address(ORDINALS[number % 3]), &options).await.unwrap();
        assert!(!client.subscribe(filter).await.unwrap().is_error());
        client
    };
    let subscribers = futures::stream::iter(0..CLIENTS).map(|number| subscribe(number, "jobs"));
    let mut subscribers: Vec<Client> = subscribers.buffered(12).collect().await;
    let (mut publisher, is_done) = (subscribe(CLIENTS, "late").await, Cell::new(false));

    let load = async { deliver_until(&is_done, &mut publisher, &mut subscribers).await.unwrap() };
    let rotation = async {
        Box::pin(rotate(&server)).await;
        is_done.set(true);
    };
    let (jobs, ()) = tokio::join!(load, rotation);
    println!("{jobs} jobs reached each of {CLIENTS} clients");

    // The connections between the brokers are older than the rotation. One that starts again needs new ones, in both directions.
    drop(cluster.brokers.pop());
    cluster.brokers.push(real::start_broker(&server, 2).await);
    let mut late = subscribe(3 * CLIENTS + 2, "late").await;
    assert!(!publisher.publish("late", "news").await.unwrap().is_error());
    assert_eq!(late.message(LIMIT).await.unwrap(), Some(("late".into(), "news".into())));
}
