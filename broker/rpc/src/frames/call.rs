//! The two directions of a call at one end: a task that sends, and a stream that receives.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::future::{AbortHandle, Abortable};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use tonic::Status;

use super::inbox::Inbox;
use super::state::Call;
use super::window::{CREDIT_STEP, charge};
use super::wire::{CallId, Frame};
use super::{Client, Handler, Shared, Violation, cancelled};
use crate::message::{MAX_MESSAGE, Messages};

impl Client {
    /// Begins a call and returns its replies. Dropping them cancels it.
    pub(crate) fn call(&self, method: u32, requests: BoxStream<'static, Bytes>) -> Result<Messages<Bytes>, Status> {
        let (inbox, (handle, registration)) = (Arc::default(), AbortHandle::new_pair());
        let id = self.state.lock().open(method, Call::new(Arc::clone(&inbox), handle))?;
        let sender = Sender { state: Arc::clone(&self.state), id, has_finished: false };
        tokio::spawn(Abortable::new(sender.send_requests(requests), registration));
        Ok(Receiver { state: Arc::clone(&self.state), id, inbox, taken: 0, client: Some(self.clone()) }.boxed())
    }
}

/// Answers a call that the client has opened.
pub(super) fn accept(state: &Shared, id: CallId, method: u32, handler: &Handler) -> Result<(), Violation> {
    let (inbox, (handle, registration)) = (Arc::default(), AbortHandle::new_pair());
    state.lock().insert(id, Call::new(Arc::clone(&inbox), handle))?;
    let replies = handler(method, Receiver { state: Arc::clone(state), id, inbox, taken: 0, client: None }.boxed());
    let sender = Sender { state: Arc::clone(state), id, has_finished: false };
    tokio::spawn(Abortable::new(sender.send_replies(replies), registration));
    Ok(())
}

/// Sends the messages of a call. If its task panics, the call fails.
struct Sender {
    state: Shared,
    id: CallId,
    /// True if the call goes on without it.
    has_finished: bool,
}

impl Sender {
    async fn send_requests(mut self, requests: BoxStream<'static, Bytes>) {
        match self.send_all(requests.map(Ok).boxed()).await {
            Ok(()) => self.state.lock().send_control(self.id, Frame::Finish),
            failure => self.state.lock().close(self.id, || failure),
        }
        self.has_finished = true;
    }

    async fn send_replies(self, replies: Messages<Bytes>) {
        let result = self.send_all(replies).await;
        self.state.lock().close(self.id, || result);
    }

    async fn send_all(&self, mut messages: Messages<Bytes>) -> Result<(), Status> {
        while let Some(message) = messages.next().await.transpose()? {
            if message.len() > MAX_MESSAGE {
                return Err(Status::out_of_range(format!("{} bytes, the limit is {MAX_MESSAGE}", message.len())));
            }
            let mut sent = 0;
            poll_fn(|cx| self.state.lock().poll_send(cx, self.id, &message, &mut sent)).await?;
        }
        Ok(())
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        if !self.has_finished {
            self.state.lock().close(self.id, || Err(Status::internal("the task of the call has failed")));
        }
    }
}

/// Receives the messages of a call, and returns credit for them.
struct Receiver {
    state: Shared,
    id: CallId,
    inbox: Arc<Mutex<Inbox>>,
    /// Charge of the messages since the last credit.
    taken: usize,
    /// Keeps the connection open. `None` at the server, where the replies decide on the end of the call.
    client: Option<Client>,
}

impl Stream for Receiver {
    type Item = Result<Bytes, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let item = ready!(self.inbox.lock().poll_next(cx));
        if let Some(Ok(message)) = &item {
            self.taken += charge(message.len());
        }
        if self.taken >= CREDIT_STEP {
            let bytes = std::mem::take(&mut self.taken);
            self.state.lock().send_control(self.id, Frame::Credit { bytes });
        }
        Poll::Ready(item)
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        if self.client.is_some() {
            self.state.lock().close(self.id, || Err(cancelled()));
        }
    }
}
