//! Receives and acknowledges the records of share groups. Both require READ on the group and on the topic.
//!
//! There are two kinds of consumer. One keeps a share session with each partition leader (see `session`). The other,
//! such as an HTTP worker, has no share session and sends its requests to any node (see `receive` and `acknowledge`).

pub mod acknowledge;
pub mod declared;
pub mod delete;
pub mod describe;
mod holder;
mod manage;
pub mod pause_warnings;
mod receive;
pub mod redrive;
pub(crate) mod remote;
mod resume;
pub mod routed;
pub mod routes;
pub(crate) mod safeguards;
mod session;
pub mod sessionless;
mod share_offsets;
mod undelivered;

pub use alluvium_service_core::configs::group_settings::{
    DEAD_LETTER_EXCHANGE, DEAD_LETTERS, ISOLATION, RESET,
};

pub use super::{
    counts::Counted,
    description::{Attribute, DeadLetterTarget, QueueBinding, QueueDescription, QueueSetting},
    driver::Report,
    offsets::{SharePartition, ShareTopic},
    retention::{EarlyRetention, prepare_retention},
};
pub use crate::queues::{AckRanges, AcquiredBatches, CATCH_UP_TIMEOUT, ShareConsumer};
pub use acknowledge::{AckFailure, Receipt, acknowledge};
pub use delete::delete;
pub use describe::{consumers, describe, kind_of};
pub use holder::{Disposition, HoldTerms, Lock, LockHolder, Unrenewed};
pub use manage::{
    CreatedQueue, PurgeRanges, QueueSpec, check_declarable, check_declared_spec, create, purge, purge_ranges,
};
pub use pause_warnings::pause_warnings;
pub use receive::{Delivery, ReceiveOptions, Received, WAIT_BYTES, acquire, deliveries, receive};
pub use resume::{NOTE_INTERVAL, find_resumed, note_resumed, release_unless_resumed};
pub use session::{FetchLimits, PartitionResult, SessionRequest, SessionResponse, disconnected, share_fetch};
pub use share_offsets::{
    PartitionResults, ShareOffsetChanges, alter_share_offsets, dead_letter_topic, delete_share_offsets,
    describe_share_offsets,
};
pub use undelivered::{Undelivered, give_back};
