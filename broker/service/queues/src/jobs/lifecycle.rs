//! The rules of a job topic, for the key index.
//!
//! The key index keeps a state for each key, as a number. This file maps job states to those numbers, and says when a
//! producer may use a job's ID again (the header `alluvium-reuse`).

use std::num::NonZeroU64;

use alluvium_service_core::{
    keys::{
        checks::{Check, REUSE, parse_offset},
        entry::header,
        index::Indexed,
        lifecycle::{KeyState, Lifecycle, Totals},
    },
    partitions::Topic,
};
use bytes::Bytes;
use log_store::batch::record::Record;
use serde::{Deserialize, Serialize};

use super::{
    check_id,
    event::{
        JobCounts, STATE,
        State::{self, Cancelled, Completed, Failed},
        TOTALS, json,
    },
};

/// A partition's counts, as the header `alluvium-job-totals` stores them. The number of pending jobs is derived.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredTotals {
    /// The number of records that report a change of a job's state, or whose job was replaced. Each other record is a job.
    events: u64,
    running: u64,
    completed: u64,
    failed: u64,
    cancelled: u64,
    /// A checksum of the offsets of the log's gaps, or `None` if it had none. A gap is an empty batch that stands for
    /// lost records, which these counts may include. So if the log's checksum differs from this one, the key index counts
    /// the unfinished jobs again.
    #[serde(skip_serializing_if = "Option::is_none")]
    gaps: Option<NonZeroU64>,
}

pub(super) struct JobStates;

impl Lifecycle for JobStates {
    fn applies_to(&self, topic: &Topic) -> bool {
        topic.config.has_jobs
    }

    fn state_of(&self, record: &Record<'_>) -> KeyState {
        State::of(record) as KeyState
    }

    fn is_event(&self, record: &Record<'_>) -> bool {
        header(record, STATE).is_some()
    }

    fn is_final(&self, state: KeyState) -> bool {
        State::from(state).is_final()
    }

    fn check_header(&self, name: &[u8], value: &[u8], check: &mut Check) -> Result<(), String> {
        if name.starts_with(STATE) {
            return Err("only the broker writes the headers alluvium-job*".to_owned());
        }

        if name == REUSE {
            let failure = value.strip_prefix(b"failed@");
            check.replaces_offset = failure.map(|offset| parse_offset(name, offset, 0)).transpose()?;
            check.replaces = Some(match value {
                b"true" => &[Completed as KeyState, Failed as KeyState, Cancelled as KeyState],
                _ if value == b"failed" || failure.is_some() => &[Failed as KeyState],
                b"false" => &[],
                _ => {
                    return Err(
                        "the header alluvium-reuse takes true, false, failed or failed@OFFSET".to_owned()
                    );
                }
            });
        }
        Ok(())
    }

    fn check_key(&self, key: Option<&[u8]>) -> Result<(), String> {
        check_id(key.ok_or("a job needs a key, which is its ID")?)
    }

    fn key_exists(&self) -> &'static str {
        "a job with this ID exists"
    }

    fn totals_header(&self) -> &'static [u8] {
        TOTALS
    }

    fn encode_totals(&self, totals: &Totals) -> Bytes {
        let Totals { events, by_state: [_, running, completed, failed, cancelled, ..], gaps } = *totals;
        json(&StoredTotals { events, running, completed, failed, cancelled, gaps: NonZeroU64::new(gaps) })
    }

    fn decode_totals(&self, value: &[u8]) -> Option<Totals> {
        let StoredTotals { events, running, completed, failed, cancelled, gaps } =
            serde_json::from_slice(value).ok()?;
        // `by_state` is in the order of `State`, with 0 for pending jobs and for unused states.
        Some(Totals {
            events,
            by_state: [0, running, completed, failed, cancelled, 0, 0, 0],
            gaps: gaps.map_or(0, NonZeroU64::get),
        })
    }
}

impl From<KeyState> for State {
    fn from(state: KeyState) -> Self {
        Self::ALL.get(usize::from(state)).copied().unwrap_or_default()
    }
}

pub(super) fn counts(Indexed { end, totals }: Indexed) -> JobCounts {
    let [pending, running, completed, failed, cancelled] =
        State::ALL.map(|state| totals.count(state as KeyState, end));
    JobCounts { pending, running, completed, failed, cancelled }
}
