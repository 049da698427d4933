//! The entry points for fuzzing the parsers of the files that users give to commands.

use std::io::Cursor;

pub use alluvium_cli_connection::properties::fuzz as properties;
use alluvium_cli_records::table;
use alluvium_formats::text_input::TextInput;

pub use crate::commands::cluster::fuzz as definitions;
use crate::commands::seek::file::parse_offsets;

/// Reads `TABLE \0 SCHEMA` as CSV, as JSON objects and as a file of offsets.
pub fn tables(input: &[u8]) {
    table::fuzz(input);

    let table = input.split(|byte| *byte == 0).next().unwrap_or_default();
    drop(parse_offsets(&mut TextInput::new(String::new(), Box::new(Cursor::new(table.to_vec())))));
}
