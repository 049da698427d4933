//! What the user sees and types: reports, notices, questions and signals.

pub mod confirmation;
pub mod error;
pub mod notice;
pub mod output;
pub mod rpk;
pub mod signals;
pub mod suggestions;
