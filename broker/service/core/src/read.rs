//! Reads from the log: fetches, offset lookups, cursors and searches.

pub mod api;
pub mod survivors;
