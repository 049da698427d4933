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
pub(crate) mod commit;
mod fetch;
pub mod history;
pub mod pauses;
mod remote;
pub mod routed;
pub mod seek;
mod topic_ids;
mod uncommitted;

use alluvium_config::topic_names::CONSUMER_OFFSETS;
pub use alluvium_config::topic_names::name_error;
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
    fetch::{FetchOptions, GroupOffsets, OffsetQuery, fetch_offsets},
    topic_ids::{commit_offsets_by_id, fetch_offsets_by_id},
};
use crate::{broker::Broker, context::Context, error::HasErrorCode};

/// Per-partition items, grouped by topic name or ID. A topic may occur more than once.
pub type ByTopic<T, Topic = Str> = Vec<(Topic, Vec<T>)>;

/// An error from a group operation whose Kafka response differs in more than the error code if the client is not
/// authorized.
#[derive(Clone, Debug)]
pub enum OperationError {
    Denied(ErrorCode),
    Failed(GroupError),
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
