//! The cluster's control loops. The loops send requests to other nodes, and the handlers of those requests are also in
//! this module.
//!
//! | module | job |
//! | --- | --- |
//! | `bootstrap` | creates or finds the cluster, before any replica is open |
//! | `registration` | registers nodes, and replaces the replicas of a node that lost data |
//! | `elections` | leader elections and transfers |
//! | [`placement`] | plans replica assignments, on the controller |
//! | `reconfiguration` | changes each Raft group to match its assignment |
//! | `isr` | tracks in-sync replicas, and drives `reconfiguration` |
//! | `scrub`, `repair` | find and replace corrupt replicas |
//! | `local_replicas` | applies metadata changes; hibernates and restarts replicas |
//! | `dispatch` | routes requests from peers |
//!
//! Only `node` imports this module. Each loop has a `Weak` reference to its component, so it ends after the node is dropped.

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
