//! Counts what became of the records that `produce` has sent, and reports it by input line.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use alluvium_cli_terminal::{notice::warn, output::Report};
use alluvium_client::{
    failure::{Exit, Failure},
    producer::{Delivery, NOT_CONFIRMED},
};
use serde_json::json;

use super::input::Input;

/// Input line numbers of in-flight records, in send order.
#[derive(Default)]
struct Lines {
    /// The token of the record at `lines[0]`. A token is the running number that was passed to `Producer::send` with
    /// the record.
    first_token: u64,
    /// Each record's input line number, replaced by `None` once the record has been acknowledged or has failed.
    lines: VecDeque<Option<u64>>,
}

impl Lines {
    /// Marks a record as completed and returns its input line number.
    fn complete(&mut self, token: u64) -> u64 {
        let position =
            token.checked_sub(self.first_token).and_then(|position| usize::try_from(position).ok());
        let line = position.and_then(|position| self.lines.get_mut(position)).and_then(Option::take);
        while self.lines.front().is_some_and(Option::is_none) {
            self.lines.pop_front();
            self.first_token += 1;
        }
        line.unwrap_or(0)
    }

    /// The input line of the oldest record still in flight.
    fn oldest_pending(&self) -> Option<u64> {
        self.lines.front().copied().flatten()
    }
}

/// Delivery results for streamed input.
#[derive(Default)]
pub(super) struct DeliveryStats {
    pub(super) sent: u64,
    bytes: usize,
    written: u64,
    partitions: BTreeSet<i32>,
    in_flight: Lines,
    rejected: FailedRecords,
    /// Records that may or may not have been written.
    in_doubt: FailedRecords,
    /// Some errors stop all further sending. This is the earliest input line whose record failed with such an error.
    ended_at: Option<u64>,
}

/// A count of unacknowledged records, with the first error.
#[derive(Default)]
struct FailedRecords {
    records: u64,
    first: Option<Failure>,
    /// The input line numbers of the failed records, at most `MAX_REPORTED_LINES`.
    lines: Vec<u64>,
}

/// Maximum number of failed input lines listed in the error message.
const MAX_REPORTED_LINES: usize = 10;

impl DeliveryStats {
    pub(super) fn note_sent(&mut self, line: u64, bytes: usize) {
        self.sent += 1;
        self.bytes += bytes;
        self.in_flight.lines.push_back(Some(line));
    }

    /// Handles the result of sending some records. Returns false if they failed with an error that the remaining
    /// records would hit too.
    pub(super) fn complete(&mut self, delivery: Delivery, input: &Input) -> bool {
        let mut can_continue = true;
        for token in delivery.tokens {
            let line = self.in_flight.complete(token);
            match &delivery.result {
                Ok(_) => self.written += 1,
                Err(failure) => can_continue &= self.note_failure(line, failure.clone(), input),
            }
        }

        if delivery.result.is_ok() {
            self.partitions.insert(delivery.partition);
        }
        can_continue
    }

    /// Returns whether other records may still be written.
    fn note_failure(&mut self, line: u64, failure: Failure, input: &Input) -> bool {
        let message = format!("{}: {}", input.position(line), failure.message);
        // The other kinds of failure, such as an unreachable cluster or a denial, would hit every record.
        let can_continue = failure.exit() == Exit::Failed;
        let failure = failure.with_message(message);
        if self.rejected.records + self.in_doubt.records == 0 {
            warn(&failure);
        }
        if !can_continue {
            self.ended_at = Some(self.ended_at.map_or(line, |first| first.min(line)));
        }
        let lost = if failure.name == NOT_CONFIRMED { &mut self.in_doubt } else { &mut self.rejected };
        lost.records += 1;
        lost.first.get_or_insert(failure);
        if lost.lines.len() < MAX_REPORTED_LINES {
            lost.lines.push(line);
        }
        can_continue
    }

    /// The number of records whose outcome is known.
    pub(super) fn completed(&self) -> u64 {
        self.written + self.rejected.records + self.in_doubt.records
    }

    /// A hint on how to resume, if sending stopped early.
    fn resume_hint(&self) -> Option<String> {
        let line = self.ended_at.into_iter().chain(self.in_flight.oldest_pending()).min()?;
        Some(format!(
            "resume with --from-line {line}: all earlier lines are done, later ones may be written twice"
        ))
    }

    /// Adds a summary row to `report`, and failures for rejected or unconfirmed records. `unit` is the word for a
    /// position in the input, such as "line".
    pub(super) fn report(self, topic: &str, unit: &str, took: Duration, report: &mut Report) {
        let seconds = took.as_secs_f64();
        #[expect(clippy::cast_precision_loss, reason = "for display only")]
        let rate = self.written as f64 / seconds.max(1e-9);
        report.row(json!({
            "topic": topic,
            "records": self.written,
            "bytes": self.bytes,
            "partitions": self.partitions.len(),
            "seconds": (seconds * 1000.0).round() / 1000.0,
            "records_per_second": rate.round(),
        }));
        let sent = self.sent;
        let resume = self.resume_hint();
        let hinted = |failure: Failure| match &resume {
            Some(hint) => failure.hint(hint),
            None => failure,
        };
        let unknown = self.in_doubt.records + sent - self.completed();
        if unknown > 0 {
            let cause = self.in_doubt.first.map(|first| format!("; the first: {}", first.message));
            let message =
                format!("{unknown} of {sent} records may not be written{}", cause.unwrap_or_default());
            report.fail(hinted(Failure::local(Exit::Unreachable, NOT_CONFIRMED, topic, message)));
        }
        if let Some(first) = self.rejected.first {
            let rejected = self.rejected.records;
            let mut message =
                format!("{rejected} of {sent} records were not written; the first: {}", first.message);
            if rejected > 1 && resume.is_none() {
                let lines: Vec<String> = self.rejected.lines.iter().map(u64::to_string).collect();
                let more = if rejected > MAX_REPORTED_LINES as u64 { ", .." } else { "" };
                message.push_str(&format!("; {unit}s {}{more}", lines.join(", ")));
            }
            report.fail(hinted(first.with_message(message)));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        /// For any completion order, each token maps to its input line, and `oldest_pending` returns the oldest line still
        /// in flight.
        #[test]
        fn deliveries_map_to_their_input_lines(steps in vec((1..4_u64, any::<prop::sample::Index>()), 1..40)) {
            let mut lines = Lines::default();
            let mut in_flight = Vec::new();
            let mut line = 0;
            for ((step, arrived), token) in steps.into_iter().zip(0_u64..) {
                line += step;
                lines.lines.push_back(Some(line));
                in_flight.push((token, line));
                // Complete a random record in two of every three steps.
                if token % 3 > 0 {
                    let (token, line) = in_flight.swap_remove(arrived.index(in_flight.len()));
                    prop_assert_eq!(lines.complete(token), line);
                }
                let first = in_flight.iter().map(|(_, line)| *line).min();
                prop_assert_eq!(lines.oldest_pending(), first);
            }
        }
    }
}
