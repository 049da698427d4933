//! What operators use: monitoring, previews of changes, tiered storage, and undeleting topics.

pub mod monitoring;
pub mod preview;
pub mod tier;
pub mod undelete;
