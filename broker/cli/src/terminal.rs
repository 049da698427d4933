//! What the user sees and types: reports, notices, questions and units.

pub(crate) mod confirmation;
pub(crate) mod error;
pub(crate) mod notice;
pub(crate) mod output;
pub(crate) mod suggestions;
pub(crate) mod units;
