//! Finds marked records in files of any kind, even in compressed batches.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use bytes::Bytes;
use log_store::{RecordBatch, batch::compression::RecordDecompressor};
use regex::bytes::Regex;

/// The keys or values of the records to erase contain this.
const MARK: &str = "MARKED";

const MAGIC_POSITION: usize = 16;

fn has_mark(bytes: &[u8]) -> bool {
    static PATTERN: LazyLock<Regex> = LazyLock::new(|| Regex::new(MARK).expect("a pattern"));
    PATTERN.is_match(bytes)
}

/// Whether a valid batch begins here, and has a marked record.
fn begins_marked_batch(mut bytes: Bytes) -> bool {
    let Ok(Some(batch)) = RecordBatch::take_first(&mut bytes) else { return false };
    if !batch.is_crc_valid() {
        return false;
    }
    let mut decompressor = RecordDecompressor::default();
    let mut records = batch.records_in(&mut decompressor).expect("a codec").map(|it| it.expect("a record"));
    records.any(|record| record.key.into_iter().chain(record.value).any(has_mark))
}

fn has_trace(bytes: &Bytes) -> bool {
    static MAGIC: LazyLock<Regex> = LazyLock::new(|| Regex::new("\x02").expect("a pattern"));
    let mut starts = MAGIC.find_iter(bytes).filter_map(|magic| magic.start().checked_sub(MAGIC_POSITION));
    has_mark(bytes) || starts.any(|start| begins_marked_batch(bytes.slice(start..)))
}

/// The files below `directory` that have the mark, as it is or in a batch at any position.
pub(crate) fn marked_files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            found.extend(marked_files(&path));
        } else if fs::read(&path).is_ok_and(|bytes| has_trace(&bytes.into())) {
            found.push(path);
        }
    }
    found
}

#[track_caller]
pub(crate) fn assert_no_trace(directory: &Path) {
    assert_eq!(marked_files(directory), Vec::<PathBuf>::new());
}
