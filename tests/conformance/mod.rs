//! Wire protocol conformance tests against the real binary. Each test lists the items of the `CODES.md` checklist that
//! it proves. The sections are: W framing, V versions, M metadata, P produce, I idempotence, F fetch, L offsets, G
//! groups, O commits, A administration.

mod admin;
mod against_kafka;
mod alter;
mod batches;
mod cluster;
mod compaction;
mod delete_records;
mod every_version;
mod failover;
mod fetch;
mod framing;
mod groups;
mod hostile;
mod idempotence;
mod listings;
mod metadata;
mod model;
mod offsets;
mod operations;
mod produce;
pub(crate) mod requests;
mod settings;
pub(crate) mod transactions;
mod versions;
