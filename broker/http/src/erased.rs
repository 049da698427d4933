//! Type erasure for handlers. Axum wraps each type of handler in several services, and for each of them the compiler proves
//! again that the handler's future is `Send`.

use std::sync::Arc;

use axum::{extract::Request, handler::Handler, response::Response};
use futures_util::future::BoxFuture;

type Responding = BoxFuture<'static, Response>;

#[derive(Clone)]
pub(crate) struct Erased<S>(Arc<dyn Fn(Request, S) -> Responding + Send + Sync>);

pub(crate) fn erased<T, S>(handler: impl Handler<T, S, Future = Responding>) -> Erased<S> {
    Erased(Arc::new(move |request, state| handler.clone().call(request, state)))
}

impl<S: Clone + 'static> Handler<Self, S> for Erased<S> {
    type Future = Responding;

    fn call(self, request: Request, state: S) -> Responding {
        self.0(request, state)
    }
}
