//! Reads and parses the input of `produce` on its own thread, and hands the records over in chunks.

use std::{
    collections::VecDeque,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use alluvium_cli_records::{
    record_format::RecordReader,
    table::{self, Notes, TableReader},
};
use alluvium_cli_terminal::notice::warn;
use alluvium_client::{failure::Failure, lock};
use alluvium_formats::{
    records::json::{JsonReader, ProducedRecord},
    text_input::{InputError, TextInput},
};
use alluvium_schemas::limits::STACK_BYTES;
use tokio::sync::Notify;

/// Waking a thread costs more than parsing a record, so records gather for this long, or until they have this size.
const CHUNK_TIME: Duration = Duration::from_millis(1);
const CHUNK_BYTES: usize = 1 << 20;

/// A record with its line or record number.
pub(super) type Parsed = Result<(u64, ProducedRecord), InputError>;

/// The parser that splits the input into records.
pub(super) enum Reader {
    Json(JsonReader),
    Format(RecordReader),
    Table(Box<table::Options>),
}

/// Returns the next record with its line or record number.
type Records = Box<dyn FnMut() -> Result<Option<(u64, ProducedRecord)>, InputError>>;

impl Reader {
    fn into_records(self, mut text: TextInput) -> Records {
        match self {
            Self::Json(mut reader) => Box::new(move || reader.next(&mut text)),
            Self::Format(mut reader) => Box::new(move || reader.next(&mut text)),
            Self::Table(options) => {
                let notes = Notes::to_stderr(text.name().to_owned());
                match TableReader::start(text, &options, notes) {
                    Ok(mut reader) => Box::new(move || reader.next_record()),
                    Err(invalid) => Box::new(move || Err(invalid.clone())),
                }
            }
        }
    }
}

/// The stream of records parsed from the input.
pub(super) struct Input {
    /// The input's name in messages.
    pub(super) name: String,
    /// The word that user-facing messages use for a position in the input: "line", or "record" for formats that are not
    /// line-based.
    pub(super) unit: &'static str,
    handover: Arc<Handover>,
}

impl Input {
    /// Reads on a separate thread, because standard input can block indefinitely. Skips what precedes `from_line`.
    /// The stream ends after the first error, or with `reads_past_errors` after the first fatal one.
    pub(super) fn start(
        text: TextInput,
        reader: Reader,
        from_line: u64,
        reads_past_errors: bool,
        apply_flags: impl Fn(ProducedRecord) -> Result<ProducedRecord, String> + Send + 'static,
    ) -> Self {
        let unit = match &reader {
            Reader::Json(_) | Reader::Table(_) => "line",
            Reader::Format(reader) => reader.unit(),
        };
        let name = text.name().to_owned();
        let handover = Arc::new(Handover::default());
        let sender = Sender(Arc::clone(&handover));
        let read_all = move || {
            let mut read = reader.into_records(text);
            let mut is_all_skipped = from_line > 1;
            loop {
                let next = match read() {
                    Ok(None) if is_all_skipped => {
                        return warn(format!("the input ends before --from-line {from_line}"));
                    }
                    Ok(None) => return,
                    Ok(Some((number, _))) if number < from_line => continue,
                    // `last` marks an error after which the reader cannot continue, so it cannot be skipped.
                    Err(invalid) if invalid.number < from_line && !invalid.last => continue,
                    Ok(Some((number, record))) => apply_flags(record)
                        .map(|record| (number, record))
                        .map_err(|reason| InputError { number, reason, hint: None, last: false }),
                    Err(invalid) => Err(invalid),
                };
                is_all_skipped = false;
                let is_last = next.as_ref().is_err_and(|invalid| invalid.last || !reads_past_errors);
                if !sender.send(next) || is_last {
                    return;
                }
            }
        };
        std::thread::Builder::new().stack_size(STACK_BYTES).spawn(read_all).expect("a thread can be started");
        Self { name, unit, handover }
    }

    /// Waits for records, and returns all that have been read. An empty chunk means the end of the input.
    pub(super) async fn next_chunk(&self) -> VecDeque<Parsed> {
        let handover = &*self.handover;
        while !handover.queued().is_ready() {
            handover.filled.notified().await;
        }
        if !handover.queued().is_due() {
            tokio::time::sleep(CHUNK_TIME).await;
        }

        let mut queued = handover.queued();
        queued.bytes = 0;
        handover.emptied.notify_one();
        let capacity = queued.records.len();
        std::mem::replace(&mut queued.records, VecDeque::with_capacity(capacity))
    }

    /// Formats an input position for messages, e.g. `data.csv, line 7`.
    pub(super) fn position(&self, number: u64) -> String {
        format!("{}, {} {number}", self.name, self.unit)
    }

    /// Adds to `failure` the input position where sending stopped, and a hint on how to resume.
    pub(super) fn stopped_at(&self, number: u64, is_fatal: bool, failure: Failure) -> Failure {
        let message =
            format!("{}: {}; nothing from there on was sent", self.position(number), failure.message);
        let failure = failure.with_message(message);
        match (number, is_fatal) {
            // A fatal error on the first line means the input has the wrong format, so a resume hint would not help.
            (1, true) => failure,
            (1, false) => failure.hint("correct it, or skip it with --from-line 2"),
            (_, true) => failure.hint(format!("correct it and resume with --from-line {number}")),
            (_, false) => failure.hint(format!(
                "correct it and resume with --from-line {number}, or with --from-line {} to skip it",
                number + 1
            )),
        }
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        self.handover.close();
    }
}

/// The queue from the reading thread to the task that sends the records.
#[derive(Default)]
struct Handover {
    queued: Mutex<Queued>,
    filled: Notify,
    emptied: Condvar,
}

#[derive(Default)]
struct Queued {
    records: VecDeque<Parsed>,
    bytes: usize,
    /// Whether either side has ended.
    is_closed: bool,
}

impl Queued {
    fn is_ready(&self) -> bool {
        !self.records.is_empty() || self.is_closed
    }

    /// Whether the chunk should be taken at once, without waiting for more records.
    fn is_due(&self) -> bool {
        self.bytes >= CHUNK_BYTES || self.is_closed
    }
}

impl Handover {
    fn queued(&self) -> MutexGuard<'_, Queued> {
        lock(&self.queued)
    }

    fn close(&self) {
        self.queued().is_closed = true;
        self.filled.notify_one();
        self.emptied.notify_one();
    }
}

/// The reading thread's end.
struct Sender(Arc<Handover>);

impl Sender {
    /// Waits for room. Returns false if nobody takes records any more.
    fn send(&self, parsed: Parsed) -> bool {
        let is_full = |queued: &mut Queued| queued.is_due() && !queued.is_closed;
        let mut queued =
            self.0.emptied.wait_while(self.0.queued(), is_full).unwrap_or_else(PoisonError::into_inner);

        queued.bytes += size_of::<Parsed>() + parsed.as_ref().map_or(0, |(_, record)| record.batch_bytes());
        queued.records.push_back(parsed);
        if queued.records.len() == 1 {
            self.0.filled.notify_one();
        }
        !queued.is_closed
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Returns a warning if input that is read as plain lines looks like CSV or a JSON document, judging by its file name
/// or first line.
///
/// - A table has a name that ends in `.csv` or `.tsv`, or a header: a first line that `,`, `;` or a tab splits into cells
///   that all look like column names. `id,Unit price` is a header, and `7,apple` is not.
/// - A JSON document has only `[`, `{` or `[{` on its first line, or begins with `[{"` and is not a `jsonl` file.
pub(super) fn input_format_warning(name: &str, first_line: &[u8]) -> Option<&'static str> {
    let is_column_name = |cell: &[u8]| {
        let cell = cell.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(cell);
        cell.first().is_some_and(u8::is_ascii_alphabetic)
            && cell
                .iter()
                .all(|byte| byte.is_ascii_alphanumeric() || !byte.is_ascii() || b"_- .()/%#".contains(byte))
    };
    let splits_into_header = |separator: &u8| {
        // A tab-separated line needs at least three cells to count as a header, since two could be a key and a value.
        let min_cells = if *separator == b'\t' { 3 } else { 2 };
        let mut cells = first_line.split(|byte| byte == separator);
        cells.clone().count() >= min_cells && cells.all(is_column_name)
    };
    if [".csv", ".tsv"].iter().any(|end| name.to_ascii_lowercase().ends_with(end))
        || b",;\t".iter().any(splits_into_header)
    {
        return Some(
            "it looks like a table, but each line becomes a record, the header too; --csv reads rows and quotes",
        );
    }

    let is_opening_bracket = matches!(first_line.trim_ascii(), b"[" | b"{" | b"[{");
    let is_array_of_objects = first_line.starts_with(b"[{\"") && !name.ends_with("jsonl");
    (is_opening_bracket || is_array_of_objects)
        .then_some("it looks like one JSON document, but each line becomes a record; --jsonl reads records, and jq -c '.[]' makes a line of each element")
}
