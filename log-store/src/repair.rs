//! Tools for the data directory of a stopped node.
//!
//! [`doctor`] checks and repairs the directory, [`salvage`] rebuilds a corrupt partition from its intact batches, and
//! [`inspect`] reads a partition's files without changing them.
pub mod doctor;
pub mod inspect;
pub mod salvage;
