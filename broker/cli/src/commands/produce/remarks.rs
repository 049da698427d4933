//! Prints the notes and warnings about records that are valid, but may not be what the user meant.

use alluvium_cli_records::record_format::UNSPLIT_LINES;
use alluvium_cli_terminal::notice::{note, warn};
use alluvium_client::producer::Producer;
use alluvium_formats::records::json::{NO_VALUE, ProducedRecord};

use super::{
    ProduceArgs,
    input::{Input, input_format_warning},
};

const SPLITS_KEY: &str = "the record names another partition than the partitioner chooses for its key, so later \
    records with this key may go elsewhere; --ignore-partitions partitions by key";

pub(super) struct Remarks<'a> {
    arguments: &'a ProduceArgs,
    input: &'a Input,
    /// Each remark is printed only once.
    printed: Vec<&'static str>,
}

impl<'a> Remarks<'a> {
    pub(super) fn new(arguments: &'a ProduceArgs, input: &'a Input) -> Self {
        Self { arguments, input, printed: Vec::new() }
    }

    pub(super) fn print(&mut self, number: u64, record: &ProducedRecord, producer: &Producer) {
        let Self { arguments, input, printed } = self;
        if let Some(remark) = record.remark.filter(|remark| !printed.contains(remark)) {
            let notify = if [NO_VALUE, UNSPLIT_LINES].contains(&remark) { warn } else { note };
            notify(format!("{}: {remark}", input.position(number)));
            printed.push(remark);
        }

        let is_first_plain_line =
            number == 1 && arguments.format.is_none() && !arguments.jsonl && !arguments.table.is_table();
        if is_first_plain_line
            && let Some(warning) =
                input_format_warning(&input.name, record.value.as_deref().unwrap_or_default())
        {
            warn(format!("{}: {warning}", input.name));
        }

        if arguments.partition.is_none() && !printed.contains(&SPLITS_KEY) && producer.splits_key(record) {
            warn(format!("{}: {SPLITS_KEY}", input.position(number)));
            printed.push(SPLITS_KEY);
        }
    }
}
