//! Calls as gRPC, for brokers of a version without frames.
//!
//! On the wire a unary call is a stream with one message, so all methods are served and called as streams of bytes. A cancelled call
//! differs from one over frames: its requests may go on, and the server sees their end without an error.

use axum::Extension;
use axum::extract::Request;
use axum::routing::post;
use bytes::{Buf as _, BufMut as _, Bytes};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming, client, server};

use crate::message::{MAX_MESSAGE, Messages};
use crate::method::Method;
use crate::service::Caller;

/// Begins a call, and returns its replies once the server has sent its headers.
pub(crate) fn call(
    channel: Channel,
    method: Method,
    requests: impl futures::Stream<Item = Bytes> + Send + 'static,
) -> BoxFuture<'static, Result<Messages<Bytes>, Status>> {
    let mut grpc =
        client::Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE).max_encoding_message_size(MAX_MESSAGE);
    Box::pin(async move {
        let path = method.path().parse().map_err(|_| Status::internal("the method has no valid path"))?;
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc.streaming(tonic::Request::new(requests), path, Verbatim).await?.into_inner().boxed())
    })
}

/// Returns the routes of the service `Peer`. The connection of each request must have a [`Caller`] as its `ConnectInfo`.
pub fn routes() -> Routes {
    let mut router = Routes::default().into_axum_router();
    for method in Method::ALL {
        let handler = move |Extension(caller): Extension<Caller>, request: Request| async move {
            let answer = tower::service_fn(move |request| respond(caller.clone(), method, request));
            let mut grpc =
                server::Grpc::new(Verbatim).apply_max_message_size_config(Some(MAX_MESSAGE), Some(MAX_MESSAGE));
            grpc.streaming(answer, request).await
        };
        router = router.route(&method.path(), post(handler));
    }
    router.into()
}

/// Resolves when the headers of the response are due. A single reply has to be there by then: hyper stops the upload of a cancelled
/// call, such as a snapshot, only before it has the headers.
async fn respond(
    caller: Caller,
    method: Method,
    request: tonic::Request<Streaming<Bytes>>,
) -> Result<Response<Messages<Bytes>>, Status> {
    let mut replies = caller.answer(method, request.into_inner().boxed());
    if !matches!(method, Method::Append | Method::Shard | Method::Transient) {
        let reply = replies.next().await.transpose()?;
        replies = futures::stream::iter(reply.map(Ok)).boxed();
    }
    Ok(Response::new(replies))
}

/// Passes messages on that are encoded already.
struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
