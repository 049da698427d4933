//! Says what a change would lose before it is made. The command line and the console show the same sentences.
//!
//! `topics` and `groups` find the offsets that a change affects, and `measure` asks the leaders for their size. `readers`
//! asks the coordinators which groups have not read them. `summary` then writes a sentence for each `loss`, and
//! `undo` says whether the records can be undeleted.
//!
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
mod undo;

use alluvium_service_core::{broker::Broker, rpc};

pub fn register(broker: &mut Broker) {
    rpc::register::<measure::MeasureRecords>(broker);
    rpc::register::<readers::PullPositions>(broker);
    rpc::register::<restart::NextStatement>(broker);
}
