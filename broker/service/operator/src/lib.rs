//! What operators use: administration, checks of new nodes, monitoring, previews of changes, seeks, tiered storage, and
//! undeleting topics and erasing records.

pub mod admin;
pub mod erase;
pub mod fitness;
pub mod monitoring;
pub mod preview;
pub mod seek;
pub mod tier;
pub mod undelete;
