//! What operators use: administration, checks of new nodes, monitoring, previews of changes, tiered storage, and undeleting topics.

pub mod admin;
pub mod fitness;
pub mod monitoring;
pub mod preview;
pub mod tier;
pub mod undelete;
