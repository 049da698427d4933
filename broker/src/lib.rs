//! The Alluvium broker: sockets, Kafka's wire protocol, configuration, command line.
//!
//! The life of a produce, hop by hop:
//! ```text
//! socket --one greedy read--> connection.rs    frame in place, share of the byte budget
//!        --> api/mod.rs       key and version find the row of the table; header, body
//!        --> api/produce.rs   each batch: topic, partition, rules, validation over the bytes as they came
//!        --> replication      Partition::append: sequence of the producer, submitted to the group's core
//!        --> log-store        Log::append: offset and epoch into the header, readable from memory
//!            flusher          a round: segments (page cache), write-ahead log, fdatasync
//!        <-- pending.rs       the completion queue wakes the connection once per turn; results take their places
//! socket <-- output.rs        answers in request order, one vectored write; the share is given back
//! ```
//! The life of a fetch:
//! ```text
//! connection.rs --> api/fetch.rs --> session (what of its partitions does the client want)
//!        --> Partition::read     slices of memory or of a map, ranges of files; nothing above the high watermark
//!        too little? one FetchWaiter on all partitions, one timer; any watermark wakes it
//! output.rs <-- frame header and slices as they are; file ranges by sendfile from a thread that may wait for the disk
//! ```
//! A request of a group goes `api/join_group.rs` (and its like) --> `groups.rs` --> `coordinators.rs`, the host of a state
//! machine of `consumer-groups`, whose records are appended to `__consumer_offsets` like any produce. Transactions: `transactions.rs`.
//! Share groups: `queues.rs`. HTTP for programs and the console: `gateway.rs`.
//!
//! Invariants: answers leave a connection in the order of its requests; no allocation is sized by a number that a client
//! sent; a client's mistake ends at most its own connection.
//!
//! Reading order: [`server`], [`connection`], [`broker`], [`api`], [`output`], [`partitions`], [`coordinators`], [`groups`],
//! [`transactions`], [`security`], [`config`], [`protocol`].

pub mod api;
pub mod broker;
pub mod budget;
mod caller;
pub mod clock;
pub mod config;
pub mod connection;
pub mod coordinators;
mod elsewhere;
pub mod ephemeral;
mod features;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzz;
mod gateway;
pub mod groups;
mod health;
pub mod http;
mod lag;
pub mod limits;
pub mod metrics;
pub mod output;
pub mod partitions;
mod patterns;
mod printable;
mod producer_memory;
pub mod protocol;
mod queues;
mod records;
pub mod security;
pub mod server;
pub mod socket;
pub mod stopping;
mod text_input;
mod topics;
pub mod transactions;

mod cli;

/// Runs the program.
pub fn main() -> std::process::ExitCode {
    cli::main()
}
