//! Records as text: the formats that the commands read and print, and the filters.

pub mod encoding;
pub mod record_format;
pub mod record_output;
pub mod selection;
pub mod table;
mod typed_json;
