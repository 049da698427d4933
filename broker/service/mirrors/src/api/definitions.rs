//! The export of queue definitions, which the mirror of another cluster requests.

pub use crate::definitions::{
    Definitions, DefinitionsRequest, DefinitionsResponse, export::export_definitions,
};
