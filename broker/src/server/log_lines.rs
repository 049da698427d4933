//! Writes each log event as a single printable line, escaping control characters in user-supplied names.

use std::io::{self, Write};

use alluvium_formats::printable;

/// A log writer that expects one complete event per `write` call.
pub(super) struct Stderr {
    pub(super) is_json: bool,
}

impl Write for Stderr {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let text = text.strip_suffix('\n').unwrap_or(&text);
        let line = if self.is_json { printable::json(text) } else { printable::line(text) };
        io::stderr().write_all(format!("{line}\n").as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
