//! Says what a change would lose before it is made. The command line and the console show the same sentences.
//!
//! ```text
//! `api` ──> `topics`, `groups`: which offsets a change affects ──> `measure`: their size, at each leader
//!       ├─> `readers`: the groups that have not read them, at each coordinator
//!       └─> `summary`: a sentence for each `loss`
//! ```
//! A preview changes nothing, and never fails. It reports what it cannot measure as unknown, which is not zero.

pub mod api;
mod cluster;
mod decommission;
mod groups;
mod loss;
mod measure;
mod policy;
mod readers;
mod restart;
mod settings;
mod summary;
mod topics;

use alluvium_service_core::{broker::Broker, rpc};

pub fn register(broker: &mut Broker) {
    rpc::register::<measure::MeasureRecords>(broker);
    rpc::register::<readers::PullPositions>(broker);
    rpc::register::<restart::NextStatement>(broker);
}
