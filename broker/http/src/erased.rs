//! Type erasure for handlers, which shortens the build. Axum wraps each type of handler in several services, and for
//! each of them the compiler proves again that the handler's future is `Send`.

use std::sync::Arc;

use axum::{extract::Request, handler::Handler, response::Response};
use futures_util::future::BoxFuture;

type ResponseFuture = BoxFuture<'static, Response>;

/// A handler of any signature, for a router with the state `S`.
#[derive(Clone)]
pub(crate) struct Erased<S>(Arc<dyn Fn(Request, S) -> ResponseFuture + Send + Sync>);

pub(crate) fn erased<T, S>(handler: impl Handler<T, S, Future = ResponseFuture>) -> Erased<S> {
    Erased(Arc::new(move |request, state| handler.clone().call(request, state)))
}

impl<S: Clone + 'static> Handler<Self, S> for Erased<S> {
    type Future = ResponseFuture;

    fn call(self, request: Request, state: S) -> ResponseFuture {
        self.0(request, state)
    }
}
