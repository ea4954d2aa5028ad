//! A session that ends with its connection in every case, and once.

use futures::future::BoxFuture;

use crate::session::{Ended, Session};

/// A session that is ended as if its connection had broken when this value is dropped.
pub(super) struct Owned<S: Session> {
    session: S,
    has_ended: bool,
}

impl<S: Session> Owned<S> {
    pub(super) fn new(session: S) -> Self {
        Self { session, has_ended: false }
    }

    /// Ends the session, and returns what [`Session::end`] returns.
    pub(super) fn end(mut self, ended: Ended) -> Option<BoxFuture<'static, ()>> {
        self.has_ended = true;
        self.session.end(ended)
    }
}

impl<S: Session> std::ops::Deref for Owned<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.session
    }
}

impl<S: Session> Drop for Owned<S> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.session.end(Ended { drop_will: false, expiry: None });
        }
    }
}
