//! Consumer groups and share groups: membership, offsets and administration.
//!
//! The operations directly in this module run on the group's coordinator. Those in [`routed`] find the coordinator
//! first.
//!
//! Items are authorized before they are looked up, so a denial never reveals whether a resource exists. Denied items
//! come last in a result, except in offset lookups, where denied topics keep their position.

mod admin;
mod assigned;
mod classic;
pub(super) mod commit;
mod discovery;
mod fetch;
mod remote;
pub mod routed;
mod share_offsets;

use alluvium_protocol::{ErrorCode, Str};
use consumer_groups::GroupError;

pub use self::{
    admin::{AssignedGroup, Described, delete, describe_assigned, describe_classic, list},
    assigned::{
        MemberUpdate, assigned_topic, authorize_join, check_share_member_id, compile_anchored_regex,
        member_heartbeat,
    },
    classic::{heartbeat, join, leave, sync},
    commit::{Commit, PartitionErrors, PartitionOffset, commit_offsets, delete_offsets},
    discovery::{CoordinatorAddress, CoordinatorType, find_coordinators},
    fetch::{FetchOptions, GroupOffsets, OffsetQuery, fetch_offsets},
    share_offsets::{
        PartitionResults, ShareOffsetChanges, alter_share_offsets, dead_letter_topic, delete_share_offsets,
        describe_share_offsets,
    },
};
use crate::{
    broker::{Broker, Context},
    error::{HasErrorCode, ServiceError},
    topics::CONSUMER_OFFSETS,
};
pub use crate::{
    queues::{
        counts::Counted,
        offsets::{SharePartition, ShareTopic},
    },
    topics::name_error,
};

/// Per-partition items, grouped by topic name. A name may occur more than once.
pub type ByTopic<T> = Vec<(Str, Vec<T>)>;

/// An error from a group operation. Authorization errors have their own variant, because an unauthorized client
/// receives only the error code.
#[derive(Clone, Debug)]
pub enum OperationError<E = ServiceError> {
    Denied(ErrorCode),
    Failed(E),
}

impl OperationError {
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Denied(code) => *code,
            Self::Failed(failure) => failure.error,
        }
    }

    /// Converts the error to the `error_code` and `error_message` fields of a response.
    pub fn fields(self) -> (i16, Option<Str>) {
        match self {
            Self::Denied(code) => (code.number(), None),
            Self::Failed(error) => error.fields(),
        }
    }
}

impl From<OperationError> for ServiceError {
    fn from(error: OperationError) -> Self {
        match error {
            OperationError::Denied(code) => code.into(),
            OperationError::Failed(error) => error,
        }
    }
}

/// Splits `items` into the allowed and the denied ones, keeping their order.
fn authorize_each<T>(
    items: Vec<T>,
    check: impl Fn(&T) -> Result<(), ErrorCode>,
) -> (Vec<T>, Vec<(T, ErrorCode)>) {
    let (mut allowed, mut denied) = (Vec::new(), Vec::new());
    for item in items {
        match check(&item) {
            Ok(()) => allowed.push(item),
            Err(code) => denied.push((item, code)),
        }
    }
    (allowed, denied)
}

fn code_of(result: &Result<(), GroupError>) -> ErrorCode {
    result.as_ref().err().map_or(ErrorCode::None, GroupError::code)
}

/// No group can exist before the offsets topic has been created.
fn has_offsets_topic(broker: &Broker) -> bool {
    broker.partitions.topic(CONSUMER_OFFSETS).is_some()
}

/// The client's address in Java's format, which Kafka's tools expect.
fn client_host(context: &Context) -> String {
    format!("/{}", context.peer.ip())
}
