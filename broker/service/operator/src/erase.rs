//! Erases chosen records from topics.
//!
//! ```text
//!  search, on the node that was asked ──confirm──> the controller stores the offsets ──> `replication::erasure`
//! ```
//! The keys and conditions stay in that node's memory, and only while it searches. `search` reads the partitions and
//! `judge` their records, `searches` holds the results until they are confirmed, and `unreached` names the copies
//! that remain.

pub mod api;
mod calls;
mod judge;
mod search;
mod searches;
mod unreached;

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    rpc,
};

pub fn register(broker: &mut Broker) {
    broker.set_state(searches::Searches::default());
    rpc::register::<calls::ReadChunk>(broker);
    rpc::register::<calls::StoreOffsets>(broker);
    rpc::register::<searches::PollSearch>(broker);
    rpc::register::<searches::ConfirmSearch>(broker);
    rpc::register::<calls::HideErased>(broker);
    rpc::register::<unreached::PullCopiers>(broker);
}
