//! The settings of topics, brokers and groups that can change at run time.

pub mod api;
pub(crate) mod group_settings;
pub(crate) mod topic_settings;
