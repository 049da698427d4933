//! The records that the broker appends to a job topic.
//!
//! ```text
//! key                   the job's ID
//! value                 the result of a completed job, otherwise null
//! alluvium-job          pending, running, completed, failed or cancelled
//! alluvium-job-detail   `Event` as JSON
//! alluvium-job-totals   the partition's counts of events and jobs as JSON, on the last event of each batch
//! ```

use alluvium_formats::records::json::ProducedRecord;
use alluvium_service_core::{append::delivery_headers::parse_delivery_header, keys::entry::header};
use bytes::Bytes;
use consumer_groups::share::Cause;
use log_store::batch::record::Record;
use serde::{Deserialize, Serialize};

use crate::queues::due::Delay;

pub(crate) const STATE: &[u8] = b"alluvium-job";
const DETAIL: &[u8] = b"alluvium-job-detail";
pub(crate) const TOTALS: &[u8] = b"alluvium-job-totals";

/// The state of a job. The key index stores its position in this list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    #[default]
    Pending,
    Running,
    Completed,
    Failed,
    Cancelled,
}

impl State {
    pub const ALL: [Self; 5] = [Self::Pending, Self::Running, Self::Completed, Self::Failed, Self::Cancelled];

    pub fn name(self) -> &'static str {
        ["pending", "running", "completed", "failed", "cancelled"][self as usize]
    }

    pub fn is_final(self) -> bool {
        !matches!(self, Self::Pending | Self::Running)
    }

    /// The state of a job whose last record is `record`.
    pub(crate) fn of(record: &Record<'_>) -> Self {
        let name = header(record, STATE);
        Self::ALL.into_iter().find(|state| name == Some(state.name().as_bytes())).unwrap_or_default()
    }
}

/// A job's whole state. Users read it as JSON, and later versions must read it too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    pub state: State,
    /// The offset of the job's own record.
    pub job: i64,
    pub submitted_at: i64,
    /// The number of attempts that have started.
    pub attempt: i16,
    /// The offset of the latest earlier event that changed the state.
    pub previous: Option<i64>,
    /// Whether the event only renews the lock or reports progress.
    pub is_update: bool,
    /// The consumer that runs the attempt, or that ended it.
    pub worker: Option<String>,
    pub lock_ms: Option<i64>,
    /// The earliest time of the next attempt.
    pub due_at: Option<i64>,
    pub progress: Option<String>,
    /// Why the last attempt failed.
    pub error: Option<String>,
    pub cause: Option<Cause>,
}

impl Event {
    pub(crate) fn to_record(&self, id: &Bytes, result: Option<Bytes>) -> ProducedRecord {
        let headers = [(STATE, self.state.name().into()), (DETAIL, json(self))];
        let headers = headers.map(|(name, value)| (name.into(), Some(value))).into();
        ProducedRecord { key: Some(id.clone()), value: result, headers, ..ProducedRecord::default() }
    }
}

/// A record of a job topic, read as the state of its job. The job's own record means that it is pending.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub offset: i64,
    pub time_ms: i64,
    pub event: Event,
}

impl Status {
    pub(crate) fn of(record: &Record<'_>) -> Self {
        let event = header(record, DETAIL).and_then(|json| serde_json::from_slice(json).ok());
        let own = || Event {
            state: State::of(record),
            job: record.offset,
            submitted_at: record.timestamp,
            ..Event::default()
        };
        Self { offset: record.offset, time_ms: record.timestamp, event: event.unwrap_or_else(own) }
    }

    /// Like `of`, for users: a job that has no event yet also gets the time at which its delay ends.
    pub(crate) fn shown(record: &Record<'_>, queue_delay_ms: i64) -> Self {
        let mut status = Self::of(record);
        if status.event.job != status.offset {
            return status;
        }

        let mut delay = Delay::default();
        for (name, value) in record.headers {
            if let Ok(Some(option)) = parse_delivery_header(name, value.unwrap_or_default()) {
                delay.note(option);
            }
        }
        status.event.due_at = delay.due_ms(record.timestamp, queue_delay_ms);
        status
    }

    /// The approximate size in bytes.
    pub(crate) fn size(&self) -> usize {
        let Event { worker, progress, error, .. } = &self.event;
        size_of::<Self>() + [worker, progress, error].into_iter().flatten().map(String::len).sum::<usize>()
    }

    /// The start of an event that follows this one. It keeps what describes the job, and drops what describes a lock.
    pub(crate) fn next(&self, state: State) -> Event {
        let Event { job, previous, is_update, .. } = self.event;
        let previous = if is_update { previous } else { (self.offset != job).then_some(self.offset) };
        Event {
            state,
            previous,
            is_update: false,
            worker: None,
            lock_ms: None,
            due_at: None,
            ..self.event.clone()
        }
    }
}

/// The number of jobs in each state. The final states also count jobs that retention has deleted, as long as the
/// partition retains any event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobCounts {
    pub pending: u64,
    pub running: u64,
    pub completed: u64,
    pub failed: u64,
    pub cancelled: u64,
}

impl JobCounts {
    pub fn of(mut self, state: State) -> u64 {
        *self.of_mut(state)
    }

    fn of_mut(&mut self, state: State) -> &mut u64 {
        match state {
            State::Pending => &mut self.pending,
            State::Running => &mut self.running,
            State::Completed => &mut self.completed,
            State::Failed => &mut self.failed,
            State::Cancelled => &mut self.cancelled,
        }
    }

    pub(crate) fn add(&mut self, other: Self) {
        for state in State::ALL {
            *self.of_mut(state) += other.of(state);
        }
    }
}

pub(crate) fn json(value: &impl Serialize) -> Bytes {
    let mut bytes = Vec::with_capacity(256);
    serde_json::to_writer(&mut bytes, value).expect("these types can be encoded");
    bytes.into()
}
