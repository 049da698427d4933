//! Administration of brokers, replicas, leaders and feature levels.
//!
//! Some operations return nested `Result`s. The outer error, an `ErrorCode`, rejects the whole request. The inner
//! error, a `ServiceError`, reports a failure that happened after authorization.

mod discovery;
mod disks;
mod elections;
mod features;
mod log_dirs;
mod membership;
mod reassignments;
mod remote;
pub mod status;
mod stop_check;
mod warnings;

use alluvium_protocol::Str;
pub use alluvium_service_core::health::survival::Survival;

pub use crate::fitness::note_arrival;
pub use discovery::{CoordinatorType, find_coordinators};
pub use disks::{WaitingMove, free_bytes, waiting_moves};
pub use elections::{ElectionResult, ElectionType, elect_leaders, loss_name};
pub use features::{FeatureUpdate, update_features};
pub use log_dirs::{LogDir, LogDirUsage, OwnLogDir, ReplicaUsage, describe_log_dir};
pub use membership::{QuorumDescription, QuorumMember, describe_quorum, unregister_broker};
pub use reassignments::{
    OngoingReassignment, Reassignment, ReassignmentResult, alter_reassignments, list_reassignments,
};
pub(super) use remote::controller_result;
pub use stop_check::{StopCheck, check_stop, survival};
pub use warnings::{Warning, health_warnings};

/// Per-partition items, grouped by topic name.
pub type ByTopic<T> = Vec<(Str, Vec<T>)>;
