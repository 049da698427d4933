//! Calls without their types, so that the code that sends and receives them is compiled once.

use std::{
    any::Any,
    marker::PhantomData,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use alluvium_security::Principal;
use consumer_groups::assigned::PartitionId;
use futures_util::future::BoxFuture;

use super::{Call, CallId, wire::append};
use crate::{broker::Broker, error::ServiceError};

pub(super) type AnyResponse = Box<dyn Any + Send>;
pub(super) type AnyResult = Result<AnyResponse, ServiceError>;

/// A call that starts when it is first polled. Dropping it cancels a local call.
#[must_use]
pub struct Pending<'a, T>(BoxFuture<'a, AnyResult>, PhantomData<fn() -> T>);

impl<'a, T> Pending<'a, T> {
    pub(super) fn new(result: BoxFuture<'a, AnyResult>) -> Self {
        Self(result, PhantomData)
    }
}

impl<T: 'static> Future for Pending<'_, T> {
    type Output = Result<T, ServiceError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.as_mut().poll(context).map_ok(|response| *response.downcast().expect(MISMATCH))
    }
}

const MISMATCH: &str = "a response has the type that its call declares";

/// A call, and the bytes after it.
type Decoded<'a> = Option<(Box<dyn AnyCall>, &'a [u8])>;

/// One type of call.
pub(super) struct Descriptor {
    pub(super) id: CallId,
    pub(super) timeout: Option<Duration>,
    pub(super) has_large_response: bool,
    pub(super) decode: fn(&[u8]) -> Decoded<'_>,
    pub(super) append_response: fn(Vec<u8>, AnyResponse) -> Vec<u8>,
    pub(super) decode_response: fn(&[u8]) -> Option<AnyResponse>,
}

impl Descriptor {
    pub(super) fn of<C: Call>() -> &'static Self {
        &const {
            Self {
                id: C::ID,
                timeout: C::TIMEOUT,
                has_large_response: C::HAS_LARGE_RESPONSE,
                decode: |bytes| {
                    let (call, rest) = postcard::take_from_bytes::<C>(bytes).ok()?;
                    Some((Box::new(call), rest))
                },
                append_response: |frame, response| {
                    append(frame, response.downcast_ref::<C::Response>().expect(MISMATCH))
                },
                decode_response: |bytes| Some(Box::new(postcard::from_bytes::<C::Response>(bytes).ok()?)),
            }
        }
    }
}

/// See [`Call`].
pub(super) trait AnyCall: Send + Sync {
    fn descriptor(&self) -> &'static Descriptor;
    fn is_cancellable(&self) -> bool;
    fn affinity(&self, broker: &Broker) -> Option<PartitionId>;
    fn duplicate(&self) -> Box<dyn AnyCall>;
    fn append_to(&self, frame: Vec<u8>) -> Vec<u8>;
    fn run(self: Box<Self>, broker: Arc<Broker>, user: Principal) -> BoxFuture<'static, AnyResult>;
}

impl<C: Call> AnyCall for C {
    fn descriptor(&self) -> &'static Descriptor {
        Descriptor::of::<C>()
    }

    fn is_cancellable(&self) -> bool {
        Call::is_cancellable(self)
    }

    fn affinity(&self, broker: &Broker) -> Option<PartitionId> {
        Call::affinity(self, broker)
    }

    fn duplicate(&self) -> Box<dyn AnyCall> {
        Box::new(self.clone())
    }

    fn append_to(&self, frame: Vec<u8>) -> Vec<u8> {
        append(frame, self)
    }

    fn run(self: Box<Self>, broker: Arc<Broker>, user: Principal) -> BoxFuture<'static, AnyResult> {
        Box::pin(async move { Ok(Box::new(self.handle(&broker, &user).await?) as AnyResponse) })
    }
}
