//! `produce --dry-run`: reads, encodes and checks the whole input, and names each record that would not be stored.
//!
//! Each record is checked in a batch of its own. A real run rejects the same records, because it splits a batch that is
//! too large, and resends the valid records of a rejected one.

use std::collections::BTreeMap;

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, OutputMode, Report, count_of},
};
use alluvium_client::{
    failure::{Exit, Failure},
    producer::Producer,
};
use alluvium_formats::{records::json::ProducedRecord, text_input::InputError};
use bytes::Bytes;
use log_store::RecordBatch;
use serde_json::json;

use super::{
    ProduceArgs,
    checker::Checker,
    input::{Input, Parsed},
    placement::Placement,
    remarks::Remarks,
    schema_ids::SchemaCheck,
};

const BATCHES_PER_REQUEST: usize = 1000;
/// JSON output has to keep its errors in memory, so any further ones go to stderr.
const MAX_JSON_ERRORS: usize = 1000;

const COLUMNS: [Column; 3] =
    [Column::left("TOPIC", "topic"), Column::right("VALID", "valid"), Column::right("INVALID", "invalid")];

pub(super) struct DryRun<'a> {
    context: &'a Context,
    arguments: &'a ProduceArgs,
    /// Partitions and encodes the records.
    producer: Producer,
    placement: Placement<'a>,
    schemas: SchemaCheck<'a>,
    checker: Checker<'a>,
    report: Report,
    records: usize,
    invalid: usize,
}

/// The records of a chunk that go to one partition.
#[derive(Default)]
struct Batches {
    lines: Vec<u64>,
    encoded: Vec<Bytes>,
}

impl<'a> DryRun<'a> {
    pub(super) fn new(
        context: &'a Context,
        arguments: &'a ProduceArgs,
        producer: Producer,
        placement: Placement<'a>,
        checker: Checker<'a>,
    ) -> Self {
        let report = Report::new("produce", &COLUMNS);
        let schemas = SchemaCheck::new(context, arguments);
        Self { context, arguments, producer, placement, schemas, checker, report, records: 0, invalid: 0 }
    }

    /// Checks the values that were given as arguments.
    pub(super) async fn of_values(
        mut self,
        values: Vec<Result<ProducedRecord, String>>,
    ) -> Result<Exit, CommandError> {
        let parsed = (1..).zip(values).map(|(number, value)| match value {
            Ok(record) => Ok((number, record)),
            Err(reason) => Err(InputError { number, reason, hint: None, last: false }),
        });
        self.check(parsed, |number| format!("value {number}")).await?;
        self.finish()
    }

    pub(super) async fn of_input(mut self, input: Input) -> Result<Exit, CommandError> {
        let mut remarks = Remarks::new(self.arguments, &input);
        loop {
            let chunk = input.next_chunk().await;
            if chunk.is_empty() {
                return self.finish();
            }

            for (number, record) in chunk.iter().flatten() {
                self.placement.prepare(record, &mut self.producer).await?;
                remarks.print(*number, record, &self.producer);
            }
            self.check(chunk, |number| input.position(number)).await?;
        }
    }

    /// Reports the invalid records of a chunk, in the order of the input.
    async fn check(
        &mut self,
        chunk: impl IntoIterator<Item = Parsed>,
        position: impl Fn(u64) -> String,
    ) -> Result<(), Failure> {
        let mut failures = Vec::new();
        let mut by_partition: BTreeMap<i32, Batches> = BTreeMap::new();
        for parsed in chunk {
            self.records += 1;
            let rehearsed = match parsed {
                Ok((line, record)) => Ok((line, self.rehearse(record).await?)),
                Err(invalid) => Err(invalid),
            };
            match rehearsed {
                Ok((line, Ok((partition, batch)))) => {
                    let batches = by_partition.entry(partition).or_default();
                    batches.lines.push(line);
                    batches.encoded.push(batch.to_bytes());
                }
                Ok((line, Err(failure))) => failures.push((line, failure)),
                Err(invalid) => failures.push((invalid.number, unreadable(invalid))),
            }
        }

        for (partition, Batches { lines, encoded }) in by_partition {
            for (lines, encoded) in lines.chunks(BATCHES_PER_REQUEST).zip(encoded.chunks(BATCHES_PER_REQUEST))
            {
                for rejected in self.checker.check(partition, encoded).await? {
                    let line = lines.get(rejected.batch).copied().unwrap_or_default();
                    failures.push((line, Failure::kafka(rejected.code, "", rejected.message)));
                }
            }
        }

        failures.sort_by_key(|(line, _)| *line);
        for (line, cause) in failures {
            self.name_invalid(position(line), cause);
        }
        Ok(())
    }

    /// The record's partition and batch, or why it is invalid. The outer error ends the run.
    async fn rehearse(
        &mut self,
        mut record: ProducedRecord,
    ) -> Result<Result<(i32, RecordBatch), Failure>, Failure> {
        if self.schemas.concerns(&record) {
            match self.schemas.apply(&mut record).await {
                Err(failure) if failure.exit() == Exit::Usage => return Ok(Err(failure)),
                checked => checked?,
            }
        }
        self.placement.prepare(&record, &mut self.producer).await?;
        Ok(self.producer.rehearse(record))
    }

    /// Whatever the cause, the exit code is that of malformed input.
    fn name_invalid(&mut self, position: String, cause: Failure) {
        let message = format!("{position}: {}", cause.message);
        let mut failure = Failure::local(Exit::Usage, &cause.name, position, message);
        failure.code = cause.code;
        failure.hint = cause.hint;

        self.invalid += 1;
        if self.context.terminal.mode == OutputMode::Json && self.invalid <= MAX_JSON_ERRORS {
            self.report.fail(failure);
        } else {
            self.context.terminal.print_failure(&failure);
        }
    }

    fn finish(mut self) -> Result<Exit, CommandError> {
        let topic = &self.arguments.topic;
        let invalid = self.invalid;
        self.report.row(json!({"topic": topic, "valid": self.records - invalid, "invalid": invalid}));

        if invalid > 0 {
            let records = count_of(self.records, "record");
            let message = format!("{invalid} of {records} would be rejected; nothing was stored");
            self.report.fail(Failure::usage(topic, message));
        }
        self.report.print(&self.context.terminal)
    }
}

fn unreadable(invalid: InputError) -> Failure {
    let consequence = if invalid.last { "; the input after it cannot be checked" } else { "" };
    let mut failure = Failure::usage("", invalid.reason + consequence);
    failure.hint = invalid.hint.map(str::to_owned);
    failure
}
