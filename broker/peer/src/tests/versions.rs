//! Brokers of a version without frames. They offer only HTTP/2, and use the code that tonic generates.

use covey_contract::proto::peer_server::{Peer, PeerServer};
use covey_contract::proto::{
    JoinReply, JoinRequest, ProposeReply, ProposeRequest, RaftReply, RaftRequest, ReadIndexReply, ReadIndexRequest,
    SnapshotChunk,
};
use covey_rpc::MAX_MESSAGE;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Streaming};

use super::*;

/// Echoes what it can, and fails all other calls with the name of their method.
struct Earlier;

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Peer for Earlier {
    type AppendStream = Messages<RaftReply>;
    type ShardStream = Streaming<Frame>;
    type TransientStream = Streaming<Frame>;

    async fn hello(&self, _: Request<HelloRequest>) -> Answer<HelloReply> {
        Ok(HelloReply::default().into())
    }
    async fn renew(&self, request: Request<Frame>) -> Answer<Frame> {
        Ok(request.into_inner().into())
    }
    async fn shard(&self, request: Request<Streaming<Frame>>) -> Answer<Streaming<Frame>> {
        Ok(request.into_inner().into())
    }
    async fn join(&self, _: Request<JoinRequest>) -> Answer<JoinReply> {
        Err(Status::not_found("join"))
    }
    async fn raft(&self, _: Request<RaftRequest>) -> Answer<RaftReply> {
        Err(Status::not_found("raft"))
    }
    async fn append(&self, _: Request<Streaming<RaftRequest>>) -> Answer<Self::AppendStream> {
        Err(Status::not_found("append"))
    }
    async fn snapshot(&self, _: Request<Streaming<SnapshotChunk>>) -> Answer<RaftReply> {
        Err(Status::not_found("snapshot"))
    }
    async fn propose(&self, _: Request<ProposeRequest>) -> Answer<ProposeReply> {
        Err(Status::not_found("propose"))
    }
    async fn read_index(&self, _: Request<ReadIndexRequest>) -> Answer<ReadIndexReply> {
        Err(Status::not_found("read_index"))
    }
    async fn transient(&self, _: Request<Streaming<Frame>>) -> Answer<Streaming<Frame>> {
        Err(Status::not_found("transient"))
    }
    async fn await_route(&self, _: Request<AwaitRouteRequest>) -> Answer<AwaitRouteReply> {
        Err(Status::not_found("await_route"))
    }
}

async fn start_earlier(tls: &Tls) -> SocketAddr {
    let mut config = Arc::unwrap_or_clone(tls.server());
    config.alpn_protocols = vec![b"h2".to_vec()];
    let (acceptor, listener) = (TlsAcceptor::from(Arc::new(config)), TcpListener::bind("127.0.0.1:0").await.unwrap());
    let address = listener.local_addr().unwrap();
    let incoming = TcpListenerStream::new(listener).and_then(move |socket| acceptor.accept(socket));
    let service = PeerServer::new(Earlier).max_decoding_message_size(MAX_MESSAGE);
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(service, incoming));
    address
}

/// Returns an empty frame, and one above tonic's default limit.
fn frames() -> Vec<Frame> {
    vec![Frame::default(), Frame { data: vec![7; 5 << 20].into() }]
}

#[tokio::test]
async fn an_earlier_version_is_called_with_grpc_until_it_falls_silent() {
    let tls = Authority::new().broker(UID);
    let (wire, cut) = start_wire(start_earlier(&tls).await).await;
    let client = eventually(&pool_of(&tls, Peers { port: wire.port(), ..Peers::default() })).await;
    assert_eq!((client.protocol(), client.renew(Frame::default()).await.unwrap()), ("grpc", Frame::default()));
    let echoes: Vec<_> = client.shard(stream::iter(frames())).await.unwrap().try_collect().await.unwrap();
    assert!(echoes == frames());
    let errors = [
        ("join", client.join(JoinRequest::default()).await.err()),
        ("raft", client.raft(RaftRequest::default()).await.err()),
        ("append", client.append(stream::empty()).await.err()),
        ("snapshot", client.snapshot(stream::empty().boxed()).await.err()),
        ("propose", client.propose(ProposeRequest::default()).await.err()),
        ("read_index", client.read_index(ReadIndexRequest::default()).await.err()),
        ("transient", client.transient(stream::empty()).await.err()),
        ("await_route", client.await_route(AwaitRouteRequest::default()).await.err()),
    ];
    for (method, error) in errors {
        assert_eq!(error.as_ref().map(|error| (error.code(), error.message())), Some((Code::NotFound, method)));
    }
    assert!(!client.has_ended());
    cut.cancel();
    tokio::time::timeout(Duration::from_secs(10), client.ended()).await.unwrap();
    assert_eq!(call(client).await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test]
async fn an_earlier_version_is_answered_with_grpc_after_its_hello() {
    let ca = Authority::new();
    let server = start_broker(&ca.broker(UID)).await;
    let client = grpc_client(&ca.folder(&[&names::broker_uri(UID)]), &server).await.unwrap();
    let (mut client, request) = (client.max_decoding_message_size(MAX_MESSAGE), AwaitRouteRequest { index: 5 });
    assert_eq!(client.await_route(request).await.unwrap_err().code(), Code::FailedPrecondition);
    assert_eq!(client.hello(HelloRequest::default()).await.unwrap().get_ref().node_id, 7);
    assert_eq!(client.await_route(request).await.unwrap().get_ref().error, "5");
    assert_eq!(client.renew(Frame::default()).await.unwrap_err().code(), Code::Unimplemented);
    // Such a node sends the first frame of a link only after the response has begun.
    let (to, outgoing) = futures::channel::mpsc::unbounded();
    let echoes = client.shard(outgoing).await.unwrap().into_inner();
    stream::iter(frames()).map(Ok).forward(to).await.unwrap();
    assert!(echoes.try_collect::<Vec<_>>().await.unwrap() == frames());
}

#[tokio::test]
async fn an_earlier_version_can_cancel_a_snapshot() {
    let ca = Authority::new();
    let server = start_broker(&ca.broker(UID)).await;
    let mut client = grpc_client(&ca.folder(&[&names::broker_uri(UID)]), &server).await.unwrap();
    client.hello(HelloRequest::default()).await.unwrap();
    let (to, chunks) = tokio::sync::mpsc::channel(1);
    // It takes more than a window, so the server has begun to read.
    let send_much = async || {
        for _ in 0..20 {
            to.send(SnapshotChunk { data: vec![0; 1 << 20].into(), ..SnapshotChunk::default() }).await.ok()?;
        }
        Some(())
    };
    tokio::select! {
        reply = client.snapshot(tokio_stream::wrappers::ReceiverStream::new(chunks)) => panic!("{reply:?}"),
        sent = send_much() => sent.unwrap(),
    }
    assert_eq!(send_much().await, None, "the upload goes on");
}
