//! `alluvium dump segment|index|timeindex|producers FILE..`: prints a partition's files, offline and read-only.
//!
//! Every row includes its file name; tables show that column only for multiple files. A corrupt file is printed as far
//! as it is readable, and the corruption is reported as an error, so the exit status is nonzero. A segment's base
//! offset comes from its file name. Keys, values and headers are encoded as in `--jsonl` output, which can represent
//! any bytes.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
};

use alluvium_cli::{
    connection::context::Context,
    terminal::{
        error::CommandError,
        output::{Column, RowStream},
    },
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::records::json::{bytes_to_json, headers_to_json};
use clap::{Args, Subcommand};
use log_store::{
    producer_state::SnapshotRow,
    repair::inspect::{
        BatchReader, OffsetIndexEntry, StoredBatch, TimeIndexEntry, offset_entries, time_entries,
    },
};
use serde_json::{Value, json};
use unicode_width::UnicodeWidthStr;

#[derive(Subcommand)]
pub(crate) enum DumpCommand {
    /// Print the batches of .log files, and check them
    Segment(SegmentArgs),
    /// Print the entries of .index files
    Index(FileArgs),
    /// Print the entries of .timeindex files
    Timeindex(FileArgs),
    /// Print the producers of .snapshot files
    Producers(FileArgs),
}

#[derive(Args)]
pub(crate) struct SegmentArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Print the records instead of the batches
    #[arg(long)]
    records: bool,
}

#[derive(Args)]
pub(crate) struct FileArgs {
    /// The files, such as alluvium-data/orders-0/00000000000000000000.log
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
}

impl DumpCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Segment(_) => "dump segment",
            Self::Index(_) => "dump index",
            Self::Timeindex(_) => "dump timeindex",
            Self::Producers(_) => "dump producers",
        }
    }
}

/// The length of the base offset in a file name.
const OFFSET_DIGITS: usize = 20;

const BATCHES: [Column; 11] = [
    Column::right("BASE-OFFSET", "base_offset"),
    Column::right("LAST-OFFSET", "last_offset").at_least(12),
    Column::right("POSITION", "position").at_least(10),
    Column::right("SIZE", "size").at_least(8),
    Column::right("RECORDS", "records"),
    Column::right("EPOCH", "leader_epoch"),
    Column::left("CODEC", "codec").at_least(6),
    Column::right("MAX-TIMESTAMP", "max_timestamp"),
    Column::right("PRODUCER", "producer_id").wide(),
    Column::right("SEQUENCE", "base_sequence").wide(),
    Column::left("CRC", "crc").wide(),
];
const RECORDS: [Column; 5] = [
    Column::right("OFFSET", "offset").at_least(10),
    Column::right("TIMESTAMP", "timestamp").at_least(13),
    Column::left("KEY", "key").at_least(16),
    Column::left("VALUE", "value"),
    Column::left("HEADERS", "headers").wide(),
];
const OFFSET_ENTRIES: [Column; 2] =
    [Column::right("OFFSET", "offset").at_least(12), Column::right("POSITION", "position").at_least(12)];
const TIME_ENTRIES: [Column; 2] =
    [Column::right("TIMESTAMP", "timestamp").at_least(14), Column::right("OFFSET", "offset").at_least(12)];
const PRODUCERS: [Column; 8] = [
    Column::right("PRODUCER", "producer_id"),
    Column::right("EPOCH", "producer_epoch"),
    Column::right("LAST-SEQUENCE", "last_sequence"),
    Column::right("LAST-OFFSET", "last_offset"),
    Column::right("OFFSET-DELTA", "offset_delta"),
    Column::right("TIMESTAMP", "timestamp").at_least(13),
    Column::right("COORDINATOR-EPOCH", "coordinator_epoch").wide(),
    Column::right("TXN-START-OFFSET", "transaction_first_offset").in_csv("open-since").wide(),
];

pub(crate) fn run(context: &Context, command: DumpCommand) -> Result<Exit, CommandError> {
    let name = command.name();
    let (columns, files) = match &command {
        DumpCommand::Segment(arguments) if arguments.records => (&RECORDS[..], &arguments.files.files),
        DumpCommand::Segment(arguments) => (&BATCHES[..], &arguments.files.files),
        DumpCommand::Index(arguments) => (&OFFSET_ENTRIES[..], &arguments.files),
        DumpCommand::Timeindex(arguments) => (&TIME_ENTRIES[..], &arguments.files),
        DumpCommand::Producers(arguments) => (&PRODUCERS[..], &arguments.files),
    };

    // Validate all file names first, so that nothing is printed if one has the wrong type.
    let base_offsets: Vec<i64> =
        files.iter().map(|file| base_offset(file, &command)).collect::<Result<_, _>>()?;

    let mut columns = columns.to_vec();
    if files.len() > 1 {
        let widest = files.iter().map(|file| file.display().to_string().width()).max();
        columns.insert(0, Column::left("FILE", "file").at_least(widest.unwrap_or(0)));
    }

    let mut rows = RowStream::start(name, &columns, &context.terminal)?;
    for (file, base_offset) in files.iter().zip(base_offsets) {
        match &command {
            DumpCommand::Segment(arguments) => segment(file, base_offset, arguments.records, &mut rows)?,
            DumpCommand::Index(_) => offset_index(file, base_offset, &mut rows)?,
            DumpCommand::Timeindex(_) => time_index(file, base_offset, &mut rows)?,
            DumpCommand::Producers(_) => producers(file, &mut rows)?,
        }
    }
    rows.finish()
}

/// Parses the base offset from a file name, and checks that the extension matches the subcommand.
fn base_offset(file: &Path, command: &DumpCommand) -> Result<i64, Failure> {
    let extension = match command {
        DumpCommand::Segment(_) => "log",
        DumpCommand::Index(_) => "index",
        DumpCommand::Timeindex(_) => "timeindex",
        DumpCommand::Producers(_) => "snapshot",
    };
    let has_extension = file.extension().is_some_and(|found| found == extension);
    let stem = file.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();

    if has_extension
        && stem.len() == OFFSET_DIGITS
        && let Ok(offset) = stem.parse()
    {
        return Ok(offset);
    }
    let message =
        format!("{}: expected a file name of {OFFSET_DIGITS} digits and .{extension}", file.display());
    Err(Failure::usage(file.display().to_string(), message))
}

fn segment(
    file: &Path,
    base_offset: i64,
    prints_records: bool,
    rows: &mut RowStream<'_>,
) -> Result<(), CommandError> {
    let opened = File::open(file).and_then(|opened| Ok((opened.metadata()?.len(), opened)));
    let (size, opened) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            rows.fail(unreadable(file, &error));
            return Ok(());
        }
    };

    for stored in BatchReader::new(BufReader::new(opened), base_offset, size) {
        let stored = match stored {
            Ok(stored) => stored,
            Err(fault) => {
                rows.fail(corrupt(file, fault.to_string()));
                break;
            }
        };

        if prints_records {
            records_of(file, &stored, rows)?;
        } else {
            rows.row(&batch_row(file, &stored))?;
        }
        for fault in &stored.faults {
            rows.fail(corrupt(file, format!("batch at byte {}: {fault}", stored.position)));
        }
    }
    Ok(())
}

fn batch_row(file: &Path, stored: &StoredBatch) -> Value {
    let header = stored.batch.header();
    json!({
        "file": file.to_string_lossy(),
        "base_offset": header.base_offset,
        "last_offset": header.last_offset(),
        "position": stored.position,
        "size": header.size(),
        "records": header.record_count,
        "leader_epoch": header.partition_leader_epoch,
        "codec": header.codec().map_or("unknown".to_owned(), |codec| codec.to_string()),
        "max_timestamp": header.max_timestamp,
        "producer_id": header.producer_id,
        "producer_epoch": header.producer_epoch,
        "base_sequence": header.base_sequence,
        "transactional": header.is_transactional(),
        "control": header.is_control(),
        "crc": format!("{:08x}", header.crc),
    })
}

fn records_of(file: &Path, stored: &StoredBatch, rows: &mut RowStream<'_>) -> Result<(), CommandError> {
    // The body of an empty batch may be a hole in the file where deleted records were, so it is not parsed.
    if stored.batch.header().record_count == 0 {
        return Ok(());
    }

    let mut records = match stored.batch.stream() {
        Ok(records) => records,
        Err(error) => {
            rows.fail(corrupt(file, format!("batch at byte {}: {error}", stored.position)));
            return Ok(());
        }
    };

    while let Some(record) = records.next_record() {
        match record {
            Ok(record) => rows.row(&json!({
                "file": file.to_string_lossy(),
                "offset": record.offset,
                "timestamp": record.timestamp,
                "key": bytes_to_json(record.key),
                "value": bytes_to_json(record.value),
                "headers": headers_to_json(record.headers),
            }))?,
            Err(error) => {
                rows.fail(corrupt(file, format!("batch at byte {}: {error}", stored.position)));
                break;
            }
        }
    }
    Ok(())
}

fn offset_index(file: &Path, base_offset: i64, rows: &mut RowStream<'_>) -> Result<(), CommandError> {
    let Some(bytes) = read(file, rows) else { return Ok(()) };
    let (entries, trailing_bytes) = offset_entries(&bytes, base_offset);

    for OffsetIndexEntry { offset, position } in entries {
        rows.row(&json!({ "file": file.to_string_lossy(), "offset": offset, "position": position }))?;
    }
    report_trailing_bytes(file, trailing_bytes, rows);
    Ok(())
}

fn time_index(file: &Path, base_offset: i64, rows: &mut RowStream<'_>) -> Result<(), CommandError> {
    let Some(bytes) = read(file, rows) else { return Ok(()) };
    let (entries, trailing_bytes) = time_entries(&bytes, base_offset);

    for TimeIndexEntry { timestamp, offset } in entries {
        rows.row(&json!({ "file": file.to_string_lossy(), "timestamp": timestamp, "offset": offset }))?;
    }
    report_trailing_bytes(file, trailing_bytes, rows);
    Ok(())
}

fn producers(file: &Path, rows: &mut RowStream<'_>) -> Result<(), CommandError> {
    let Some(bytes) = read(file, rows) else { return Ok(()) };
    let snapshot = match SnapshotRow::read_all(&bytes) {
        Ok(snapshot) => snapshot,
        Err(error) => {
            rows.fail(corrupt(file, error.to_string()));
            return Ok(());
        }
    };

    for row in snapshot {
        rows.row(&json!({
            "file": file.to_string_lossy(),
            "producer_id": row.producer_id,
            "producer_epoch": row.epoch,
            "last_sequence": row.batch.last_sequence,
            "last_offset": row.batch.last_offset,
            "offset_delta": row.batch.offset_delta,
            "timestamp": row.batch.timestamp,
            "coordinator_epoch": row.coordinator_epoch,
            "transaction_first_offset": row.transaction_start,
        }))?;
    }
    Ok(())
}

fn unreadable(file: &Path, error: &std::io::Error) -> Failure {
    let exit = if error.kind() == std::io::ErrorKind::NotFound { Exit::NotFound } else { Exit::Failed };
    Failure::local(exit, "UNREADABLE", file.display().to_string(), format!("{}: {error}", file.display()))
}

fn corrupt(file: &Path, message: impl Into<String>) -> Failure {
    let name = file.display().to_string();
    let message = format!("{name}: {}", message.into());
    Failure::local(Exit::Failed, "DAMAGED", name, message)
}

/// Reads a whole file. If it cannot, it adds the failure to `rows`.
fn read(file: &Path, rows: &mut RowStream<'_>) -> Option<Vec<u8>> {
    match std::fs::read(file) {
        Ok(bytes) => Some(bytes),
        Err(error) => {
            rows.fail(unreadable(file, &error));
            None
        }
    }
}

fn report_trailing_bytes(file: &Path, rest: usize, rows: &mut RowStream<'_>) {
    if rest > 0 {
        rows.fail(corrupt(file, format!("{rest} bytes after the last complete entry")));
    }
}
