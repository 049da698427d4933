//! Jobs: the records of a topic with `jobs.enable`, whose key is their ID.
//!
//! ```text
//! pending ──> running ──> completed (result)
//!  │  ^─ retry ─┤ ├─────> failed (error)
//!  └────────────┴─┴─────> cancelled
//! ```
//! At each change, the partition leader appends an `event` with the job's key and its whole state, so the key's last
//! record is the job's status. `store` reads and changes that status through the key index. The share group that is
//! named like the topic schedules the jobs; see `attempts`.
//!
//! Invariant: an event is appended only if the key's last record is still the one that the event was derived from. A
//! job therefore has exactly one final event, whatever runs concurrently and whichever node leads.

pub mod api;
pub(crate) mod attempts;
pub(crate) mod calls;
pub(crate) mod event;
mod lifecycle;
pub(crate) mod listing;
mod owner;
mod restore;
pub mod schedules;
pub(crate) mod store;
pub(crate) mod transitions;

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    keys::lifecycle::Lifecycle,
};

use crate::queues::owner::QueueOwner;

pub(crate) const MAX_ID_BYTES: usize = 255;

/// Checks that a job's ID can be a segment of a URL's path.
pub(crate) fn check_id(id: &[u8]) -> Result<(), String> {
    // The path with `schedules` in place of an ID lists the queue's schedules.
    let reason = match str::from_utf8(id) {
        _ if id.is_empty() || id.len() > MAX_ID_BYTES => {
            format!("must be 1 to {MAX_ID_BYTES} bytes long, not {}", id.len())
        }
        Err(_) => "must be UTF-8 text".to_owned(),
        Ok(id) if id.contains(char::is_control) => "must not contain control characters".to_owned(),
        Ok(id @ ("." | ".." | "schedules")) => format!("cannot be '{id}'"),
        Ok(_) => return Ok(()),
    };
    Err(format!("a job's ID {reason}"))
}

pub fn register(broker: &mut Broker) {
    broker.extend::<dyn Lifecycle>(&lifecycle::JobStates);
    broker.extend::<dyn QueueOwner>(&owner::JobQueues);
    broker.add_task("schedules", schedules::run);
    calls::register(broker);
}
