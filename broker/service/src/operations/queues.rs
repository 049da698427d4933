//! Receives and acknowledges the records of share groups. Both require READ on the group and on the topic.
//!
//! There are two kinds of consumer. One keeps a share session with each partition leader (see `session`). The other,
//! such as an HTTP worker, has no share session and sends its requests to any node (see `receive` and `acknowledge`).

mod acknowledge;
mod manage;
mod receive;
pub mod redrive;
mod resume;
mod session;
pub(super) mod sessionless;
mod undelivered;

pub use acknowledge::{AckFailure, Receipt, acknowledge};
pub(crate) use manage::{AWAITED_GROUPS, QUEUE_TOPIC};
pub use manage::{CreatedQueue, PurgeRanges, QueueSpec, create, purge, purge_ranges};
pub use receive::{Delivery, ReceiveOptions, Received, acquire, receive};
pub(crate) use receive::{WAIT_BYTES, deliveries};
pub use resume::{NOTE_INTERVAL, find_resumed, note_resumed, release_unless_resumed};
pub use session::{FetchLimits, PartitionResult, SessionRequest, SessionResponse, disconnected, share_fetch};
pub use undelivered::{Undelivered, give_back};

pub use crate::{
    groups::settings::{DEAD_LETTERS, RESET},
    jobs::transitions::Report,
    queues::{AckRanges, AcquiredBatches, CATCH_UP_TIMEOUT, ShareConsumer},
};
