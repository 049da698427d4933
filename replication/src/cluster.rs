//! A node among the others of its cluster. `joining` is how it comes in, `rejoining` how it comes back after a loss, `hearing` what the
//! nodes tell each other; here stand the answers to their questions, and what a node does for the cluster as long as it runs.
//!
//! ```text
//!  first start   greet the other founders until a majority is there -> metadata group with a replica on each founder
//!                one of them belongs to a cluster already -> get a number for the own replica of the metadata from its leader
//!  each start    register with the metadata's leader -> wait until the registration is applied here -> image is complete
//!  run           each node asks each other one ten times a second for its pulse: is it there, whom does it hear itself; and for
//!                what it leads, if that changed
//! ```
//! The founders are the nodes that `--seeds` names. Each of them begins the metadata group with the same first entry, so
//! all of them begin the same group, in whatever order they start. The group's first leader gives the cluster its id.

pub(crate) mod bootstrap;
pub(crate) mod dispatch;
pub(crate) mod elections;
pub(crate) mod isr;
pub(crate) mod local_replicas;
pub mod placement;
pub(crate) mod reconfiguration;
pub(crate) mod registration;
pub(crate) mod repair;
pub(crate) mod scrub;
