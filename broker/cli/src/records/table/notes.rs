//! Tells the user how the input was read, once for each subject.

use std::collections::HashSet;

use crate::terminal::notice::{note, warn};

/// Takes whether a message is a warning, and the message.
type Sink = Box<dyn FnMut(bool, String)>;

pub(crate) struct Notes {
    /// The line that messages name.
    pub(super) line: u64,
    /// Subjects, with their columns.
    told: HashSet<(&'static str, Option<usize>)>,
    sink: Sink,
}

impl Notes {
    pub(crate) fn to_stderr(input: String) -> Self {
        Self::to(move |is_warning, message| {
            let print = if is_warning { warn } else { note };
            print(format!("{input}, {message}"));
        })
    }

    pub(super) fn to(sink: impl FnMut(bool, String) + 'static) -> Self {
        Self { line: 1, told: HashSet::new(), sink: Box::new(sink) }
    }

    pub(super) fn note(
        &mut self,
        subject: &'static str,
        column: Option<usize>,
        message: impl FnOnce() -> String,
    ) {
        if self.told.insert((subject, column)) {
            (self.sink)(false, format!("line {}: {}", self.line, message()));
        }
    }

    pub(super) fn warn(&mut self, subject: &'static str, message: impl FnOnce() -> String) {
        if self.told.insert((subject, None)) {
            (self.sink)(true, format!("line {}: {}", self.line, message()));
        }
    }
}
