//! The admin client accepts only the cluster's brokers: authority, DNS name and role must all be right.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::net::SocketAddr;
use std::time::Duration;

use covey_contract::proto::admin_server::{Admin, AdminServer};
use covey_contract::proto::{
    ApplyAccessReply, ApplyAccessRequest, InitializeReply, InitializeRequest, LeaveReply, LeaveRequest, ResizeReply,
    ResizeRequest, StatusReply, StatusRequest, TransferLeadersReply, TransferLeadersRequest,
};
use covey_operator::admin::{Client, Credentials};
use covey_operator::lease::WritePermit;
use covey_operator::peer_ca::{Authority, Leaf};
use jiff::Timestamp;
use tonic::metadata::MetadataMap;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic::{Code, Request, Response, Status};

const TIMEOUT: Duration = Duration::from_secs(5);

struct Node;

#[tonic::async_trait]
impl Admin for Node {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        Ok(Response::new(StatusReply { node_id: "n".into(), ..StatusReply::default() }))
    }

    async fn initialize(&self, _: Request<InitializeRequest>) -> Result<Response<InitializeReply>, Status> {
        Err(Status::unimplemented("not asked here"))
    }

    async fn apply_access(&self, _: Request<ApplyAccessRequest>) -> Result<Response<ApplyAccessReply>, Status> {
        Err(Status::unimplemented("not asked here"))
    }

    async fn transfer_leaders(
        &self,
        _: Request<TransferLeadersRequest>,
    ) -> Result<Response<TransferLeadersReply>, Status> {
        Err(Status::unimplemented("not asked here"))
    }

    async fn resize(&self, _: Request<ResizeRequest>) -> Result<Response<ResizeReply>, Status> {
        Err(Status::unimplemented("not asked here"))
    }

    async fn leave(&self, _: Request<LeaveRequest>) -> Result<Response<LeaveReply>, Status> {
        let mut headers = http::HeaderMap::new();
        headers.insert("grpc-status-details-bin", "not base64!".parse().unwrap());
        Err(Status::with_metadata(Code::Unknown, "", MetadataMap::from_headers(headers)))
    }
}

/// Serves the admin service with this certificate and returns the port.
fn serve(leaf: &Leaf, ca: &Authority) -> u16 {
    let incoming = TcpIncoming::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let port = incoming.local_addr().unwrap().port();
    let tls = ServerTlsConfig::new()
        .identity(Identity::from_pem(&leaf.certificate, &leaf.key))
        .client_ca_root(Certificate::from_pem(ca.certificate()));
    let server = Server::builder().tls_config(tls).unwrap().add_service(AdminServer::new(Node));
    tokio::spawn(server.serve_with_incoming(incoming));
    port
}

fn client(port: u16, ca: &Authority, uid: &str) -> Client {
    let leaf = ca.issue_operator(uid, Timestamp::now()).unwrap();
    let credentials = Credentials { cluster_uid: uid.into(), ca: ca.certificate().into(), leaf };
    Client::new("127.0.0.1", port, &credentials, WritePermit::permanent(), TIMEOUT).unwrap()
}

async fn asks(port: u16, ca: &Authority, uid: &str) -> bool {
    client(port, ca, uid).status(TIMEOUT).await.is_ok()
}

#[tokio::test]
async fn only_a_broker_of_the_cluster_is_believed() {
    let now = Timestamp::now();
    let ca = Authority::generate("u-1", now).unwrap();
    let other = Authority::generate("u-1", now).unwrap();
    let broker = serve(&ca.issue_broker("u-1", now).unwrap(), &ca);
    assert!(asks(broker, &ca, "u-1").await);
    assert!(!asks(broker, &other, "u-1").await, "another authority");
    let foreign = serve(&ca.issue_broker("u-2", now).unwrap(), &ca);
    assert!(!asks(foreign, &ca, "u-1").await, "the role of another cluster under the same authority");
    for (port, is_foreign) in [(foreign, true), (broker, false)] {
        let mut client = client(port, &ca, "u-1");
        assert_eq!(client.status(TIMEOUT).await.is_err(), is_foreign);
        assert_eq!(client.is_foreign(), is_foreign);
    }
    let operator = serve(&ca.issue_operator("u-1", now).unwrap(), &ca);
    assert!(!asks(operator, &ca, "u-1").await, "an operator's certificate is not a broker's");
}

#[tokio::test]
async fn an_answer_with_a_malformed_header_is_an_error() {
    let ca = Authority::generate("u-1", Timestamp::now()).unwrap();
    let port = serve(&ca.issue_broker("u-1", Timestamp::now()).unwrap(), &ca);
    let error = client(port, &ca, "u-1").leave("n", TIMEOUT).await.unwrap_err();
    assert!(error.to_string().contains("the answer is malformed"), "{error}");
}

#[tokio::test]
async fn a_machine_that_dies_while_the_connection_is_made_does_not_hold_up_a_pass() {
    let ca = Authority::generate("u-1", Timestamp::now()).unwrap();
    // The kernel completes the TCP handshake, and no program accepts the connection.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let leaf = ca.issue_operator("u-1", Timestamp::now()).unwrap();
    let credentials = Credentials { cluster_uid: "u-1".into(), ca: ca.certificate().into(), leaf };
    let limit = Duration::from_millis(500);
    let mut client = Client::new("127.0.0.1", port, &credentials, WritePermit::permanent(), limit).unwrap();
    for _ in 0..2 {
        let asked = tokio::time::timeout(limit * 4, client.status(limit)).await;
        assert!(asked.expect("the request ends").is_err());
    }
}
