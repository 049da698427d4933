//! The suites that test the real binary from outside. They are one target, so that they share their support code and are linked once.
//!
//! A test that is not part of `cargo test` names its tier: `#[ignore = ".ci/run cluster"]`. `README.md` describes the tiers.

#[macro_use]
mod support;

mod cli;
mod clients;
mod conformance;
mod crash;
mod faults;
mod flights;
mod limits;
mod operations;
mod queues;
mod security;
mod upgrade;
