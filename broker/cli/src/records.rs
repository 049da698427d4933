//! Records as text: the formats that the commands read and print, and the filters.

pub(crate) mod encoding;
pub(crate) mod record_filter;
pub(crate) mod record_format;
pub(crate) mod record_output;
pub(crate) mod table;
