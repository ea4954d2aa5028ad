//! Messages of a call, and their protobuf encoding.

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use prost::Message;
use tonic::Status;

/// Largest message between nodes, in bytes: a 16 MiB application message, what is batched with it, and framing. A larger one
/// ends its call with `OUT_OF_RANGE`.
pub const MAX_MESSAGE: usize = 20 << 20;

/// One direction of a call. An error is its last item.
pub type Messages<T> = BoxStream<'static, Result<T, Status>>;

#[expect(clippy::needless_pass_by_value, reason = "a large message must not be held twice while it is sent")]
pub(crate) fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(crate) fn decode<T: Message + Default>(bytes: Bytes) -> Result<T, Status> {
    T::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

pub(crate) fn encode_all(messages: Messages<impl Message + 'static>) -> Messages<Bytes> {
    messages.map(|message| message.map(encode)).boxed()
}

pub(crate) fn decode_all<T: Message + Default + 'static>(messages: Messages<Bytes>) -> Messages<T> {
    messages.map(|message| decode(message?)).boxed()
}

/// Returns the message of a direction that has exactly one, after the end of that direction.
pub(crate) async fn only<T: Message + Default>(mut messages: Messages<Bytes>) -> Result<T, Status> {
    let message = messages.next().await.ok_or_else(|| Status::internal("the call has no message"))??;
    match messages.next().await.transpose()? {
        None => decode(message),
        Some(_) => Err(Status::internal("the call has more than one message")),
    }
}
