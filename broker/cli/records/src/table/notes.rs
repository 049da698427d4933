//! Tells the user how the input was read, once for each subject.

use std::collections::HashSet;

use alluvium_cli_terminal::notice::{note, warn};

pub(super) enum Severity {
    Note,
    Warning,
}

type Sink = Box<dyn FnMut(Severity, String)>;

pub struct Notes {
    /// The line that messages name.
    pub(super) line: u64,
    /// What has been reported. A subject is an arbitrary name for a kind of message, and may concern one column.
    told: HashSet<(&'static str, Option<usize>)>,
    sink: Sink,
}

impl Notes {
    pub fn to_stderr(input: String) -> Self {
        Self::to(move |severity, message| {
            let print = match severity {
                Severity::Note => note,
                Severity::Warning => warn,
            };
            print(format!("{input}, {message}"));
        })
    }

    pub(super) fn to(sink: impl FnMut(Severity, String) + 'static) -> Self {
        Self { line: 1, told: HashSet::new(), sink: Box::new(sink) }
    }

    pub(super) fn note(
        &mut self,
        subject: &'static str,
        column: Option<usize>,
        message: impl FnOnce() -> String,
    ) {
        if self.told.insert((subject, column)) {
            (self.sink)(Severity::Note, format!("line {}: {}", self.line, message()));
        }
    }

    pub(super) fn warn(&mut self, subject: &'static str, message: impl FnOnce() -> String) {
        if self.told.insert((subject, None)) {
            (self.sink)(Severity::Warning, format!("line {}: {}", self.line, message()));
        }
    }
}
