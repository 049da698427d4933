//! Share groups as queues, and the jobs that build on them.

pub mod jobs;
pub mod queues;
