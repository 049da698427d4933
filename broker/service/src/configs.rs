//! The settings of topics, brokers and groups that can change at run time.

pub mod api;
pub(crate) mod broker_settings;
pub(crate) mod compaction;
pub(crate) mod dead_letter_route;
pub(crate) mod group_settings;
pub(crate) mod mirrored;
pub(crate) mod protection;
pub(crate) mod queue_policy;
pub(crate) mod queue_topic;
pub(crate) mod safekeeping;
pub(crate) mod tiering;
pub(crate) mod topic_settings;
