//! Sends the records of a file or of standard input, until the input ends, an error stops it, or the user interrupts.

use std::{collections::VecDeque, time::Duration};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    output::{Column, Progress, Report},
    signals::interrupted,
};
use alluvium_client::{
    failure::{Exit, Failure},
    producer::{Delivery, Producer},
};
use alluvium_formats::records::json::ProducedRecord;
use bytes::Bytes;
use tokio::{sync::mpsc, time::Instant};

use super::{
    ProduceArgs,
    input::{Input, Parsed},
    pace,
    placement::Placement,
    remarks::Remarks,
    schema_ids::SchemaCheck,
    stats::DeliveryStats,
};

/// Produces records from a file or standard input, and prints one summary row.
pub(super) async fn produce_stream(
    context: &Context,
    arguments: &ProduceArgs,
    producer: Producer,
    placement: Placement<'_>,
    mut deliveries: mpsc::UnboundedReceiver<Delivery>,
    input: Input,
) -> Result<Exit, CommandError> {
    let began = Instant::now();
    let mut report = Report::new(
        "produce",
        &[
            Column::left("TOPIC", "topic"),
            Column::right("RECORDS", "records"),
            Column::right("BYTES", "bytes"),
            Column::right("PARTITIONS", "partitions"),
            Column::right("SECONDS", "seconds"),
            Column::right("RECORDS/S", "records_per_second"),
        ],
    );
    let progress = arguments
        .file
        .is_some()
        .then(|| Progress::start("{spinner} {human_pos} records, {per_sec}, {elapsed}"));
    let mut stream = Stream {
        arguments,
        input: &input,
        began,
        unsent: VecDeque::new(),
        stats: DeliveryStats::default(),
        remarks: Remarks::new(arguments, &input),
        placement,
        schemas: SchemaCheck::new(context, arguments),
        last_sent: 0,
    };
    // Setting this to `None` stops sending; the loop still waits for in-flight records.
    let mut producer = Some(producer);
    let mut interrupt = std::pin::pin!(interrupted());
    let mut interrupted_at = None;
    // Start of the current period without acknowledgements; `None` once the stall warning has been printed.
    let mut silent_since = Some(began);

    while producer.is_some() || stream.has_in_flight() {
        if let Some(progress) = &progress {
            progress.at(stream.stats.completed());
        }
        if !stream.has_in_flight() {
            silent_since = None;
        }

        tokio::select! {
            biased;
            () = &mut interrupt, if interrupted_at.is_none() => {
                interrupted_at = Some(Instant::now());
                producer = None;
            }
            () = sleep_since(interrupted_at, DRAIN_TIMEOUT) => break,
            Some(first) = deliveries.recv() => {
                let mut is_any_written = false;
                let others = std::iter::from_fn(|| deliveries.try_recv().ok());
                for delivery in std::iter::once(first).chain(others) {
                    is_any_written |= delivery.result.is_ok();
                    if !stream.stats.complete(delivery, &input) {
                        // Stop sending, so that the user can resume from the failed line.
                        producer = None;
                    }
                }
                if is_any_written {
                    silent_since = Some(Instant::now());
                }
            }
            () = sleep_since(silent_since, STALL_WARNING_DELAY) => {
                silent_since = None;
                warn(format!("no record has been acknowledged for {} s, retrying", STALL_WARNING_DELAY.as_secs()));
            }
            has_more = stream.refill(), if producer.is_some() => {
                if !has_more {
                    producer = None;
                }
                let Some(sending) = &mut producer else { continue };

                let was_idle = !stream.has_in_flight();
                tokio::select! {
                    sent = stream.send(sending) => if let Err(failure) = sent {
                        report.fail(failure);
                        producer = None;
                    },
                    () = &mut interrupt => {
                        interrupted_at = Some(Instant::now());
                        producer = None;
                    }
                }
                if was_idle {
                    silent_since = Some(Instant::now());
                }
            }
        }
    }
    drop(progress);

    if interrupted_at.is_some() && arguments.file.is_some() && !stream.has_in_flight() {
        let last_sent = stream.last_sent;
        note(format!(
            "stopped after {}; resume with --from-line {}",
            input.position(last_sent),
            last_sent + 1
        ));
    }
    stream.stats.report(&arguments.topic, input.unit, began.elapsed(), &mut report);
    let printed = report.print(&context.terminal)?;
    Ok(if interrupted_at.is_some() { Exit::Interrupted } else { printed })
}

struct Stream<'a> {
    arguments: &'a ProduceArgs,
    input: &'a Input,
    began: Instant,
    unsent: VecDeque<Parsed>,
    stats: DeliveryStats,
    remarks: Remarks<'a>,
    placement: Placement<'a>,
    schemas: SchemaCheck<'a>,
    /// The line of the last record that was sent.
    last_sent: u64,
}

impl Stream<'_> {
    fn has_in_flight(&self) -> bool {
        self.stats.completed() < self.stats.sent
    }

    /// Waits for unsent records. Returns false at the end of the input.
    async fn refill(&mut self) -> bool {
        if self.unsent.is_empty() {
            self.unsent = self.input.next_chunk().await;
        }
        !self.unsent.is_empty()
    }

    /// Sends some records. It returns soon enough for the caller to notice a failed delivery.
    async fn send(&mut self, producer: &mut Producer) -> Result<(), Failure> {
        let count = if self.arguments.rate.is_some() { 1 } else { RECORDS_PER_TURN };
        for _ in 0..count {
            let Some(parsed) = self.unsent.pop_front() else { break };
            let (number, mut record) = parsed.map_err(|invalid| {
                let hint = invalid.hint.map(|hint| format!("; {hint}")).unwrap_or_default();
                let failure = Failure::usage(&self.input.name, invalid.reason + &hint);
                self.input.stopped_at(invalid.number, invalid.last, failure)
            })?;
            let stopped = |failure| self.input.stopped_at(number, false, failure);
            if self.schemas.concerns(&record) {
                self.schemas.apply(&mut record).await.map_err(stopped)?;
            }
            self.placement.prepare(&record, producer).await.map_err(stopped)?;
            self.remarks.print(number, &record, producer);

            if record.value.is_none() {
                for further in self.placement.further_tombstones(&record, producer).await.map_err(stopped)? {
                    self.send_one(number, further, producer).await?;
                }
            }
            self.send_one(number, record, producer).await?;
            self.last_sent = number;
        }

        // The batches leave now, while they are in the processor's cache, and not only once the producer's buffer is full.
        tokio::task::yield_now().await;
        Ok(())
    }

    async fn send_one(
        &mut self,
        number: u64,
        record: ProducedRecord,
        producer: &mut Producer,
    ) -> Result<(), Failure> {
        let bytes = record.key.as_ref().map_or(0, Bytes::len) + record.value.as_ref().map_or(0, Bytes::len);
        pace(self.began, self.stats.sent, self.arguments.rate).await;
        producer.send(record, self.stats.sent).await.map_err(|failure| self.not_sent(number, failure))?;
        self.stats.note_sent(number, bytes);
        Ok(())
    }

    fn not_sent(&self, number: u64, failure: Failure) -> Failure {
        let failure = self.input.stopped_at(number, false, failure);
        if self.arguments.partition.is_some() {
            return failure;
        }
        failure.hint(format!("to partition by key, resume with --ignore-partitions --from-line {number}"))
    }
}

/// How many records are sent before the deliveries are checked again.
const RECORDS_PER_TURN: usize = 1024;
/// How long to wait for in-flight records after an interrupt.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to go without an acknowledgement before printing a warning.
const STALL_WARNING_DELAY: Duration = Duration::from_secs(5);

/// Sleeps until `since + after`, or forever if `since` is `None`.
async fn sleep_since(since: Option<Instant>, after: Duration) {
    match since {
        Some(since) => tokio::time::sleep_until(since + after).await,
        None => std::future::pending().await,
    }
}
