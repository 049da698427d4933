//! Selects the records of a batch that match the filter flags of `topic copy`. With `--decode`, records that are encoded with
//! a schema are matched as JSON, but still copied as they are stored.

use alluvium_cli_records::record_output::schema_of;
use alluvium_cli_terminal::notice::note;
use alluvium_client::{
    TopicPartition,
    failure::{Exit, Failure},
};
use alluvium_formats::records::{self, json::ConsumedRecord};
use log_store::{RecordBatch, batch::record::Record};

use super::Job;
use crate::commands::schema::codecs::Decoding;

pub(super) struct Filter<'a> {
    job: &'a Job<'a>,
    /// Decodes records with the schema registry, to which it connects when it is first needed.
    decoding: Option<Decoding>,
}

impl<'a> Filter<'a> {
    pub(super) fn new(job: &'a Job<'a>) -> Self {
        Self { job, decoding: None }
    }

    /// The records that are in range and match, as they are stored.
    pub(super) async fn apply(
        &mut self,
        partition: &TopicPartition,
        batch: &RecordBatch,
        is_in_range: &(dyn Fn(&Record<'_>) -> bool + Sync),
    ) -> Result<Vec<ConsumedRecord>, Failure> {
        let job = self.job;
        let to_owned =
            |record: Record<'_>| ConsumedRecord::new(&partition.topic, partition.partition, record);
        let decodes = job.arguments.decode && !job.matcher.is_empty();

        let mut kept = Vec::new();
        let mut first_left_out = None;
        visit(partition, batch, &mut |record| {
            if !is_in_range(&record) {
                return;
            }
            if decodes || job.matcher.matches(&record) {
                kept.push(to_owned(record));
            } else if first_left_out.is_none() {
                first_left_out = Some(to_owned(record));
            }
        })?;

        if let Some(record) = &first_left_out {
            suggest_decoding(job, record);
        }
        if !decodes {
            return Ok(kept);
        }

        self.keep_matching_as_json(partition, batch, kept).await
    }

    /// Those of the batch's `candidates` that match once they are decoded.
    async fn keep_matching_as_json(
        &mut self,
        partition: &TopicPartition,
        batch: &RecordBatch,
        candidates: Vec<ConsumedRecord>,
    ) -> Result<Vec<ConsumedRecord>, Failure> {
        let job = self.job;
        let decoding = match &mut self.decoding {
            Some(decoding) => decoding,
            none => none.insert(Decoding::connect(job.context, &job.arguments.urls).await?),
        };
        decoding.prepare(&candidates).await?;

        // The matcher takes the headers in their stored form, so the batch is read again.
        let mut candidates = candidates.into_iter().peekable();
        let mut matching = Vec::new();
        visit(partition, batch, &mut |record| {
            let Some(stored) = candidates.next_if(|stored| stored.offset == record.offset) else { return };
            let (decoded, _) = decoding.decode(&stored);
            let as_json = Record { key: decoded.key.as_deref(), value: decoded.value.as_deref(), ..record };
            if job.matcher.matches(&as_json) {
                matching.push(stored);
            }
        })?;
        Ok(matching)
    }
}

fn visit(
    partition: &TopicPartition,
    batch: &RecordBatch,
    visitor: &mut dyn FnMut(Record<'_>),
) -> Result<(), Failure> {
    records::for_each(batch, visitor).map_err(|reason| {
        let message = format!("records of {partition} at offset {}: {reason}", batch.base_offset());
        Failure::local(Exit::Failed, "DAMAGED_RECORDS", partition.to_string(), message)
    })
}

/// Suggests `--decode`, once, if the parts of a record that the filter examines seem to be encoded. A filter matches
/// no encoded record, and the user might conclude that there are none.
fn suggest_decoding(job: &Job<'_>, left_out: &ConsumedRecord) {
    let filter = &job.arguments.filter;
    let mut examined = left_out.clone();
    if filter.text.is_none() && filter.key.is_none() {
        examined.key = None;
    }
    if filter.text.is_none() && filter.field.is_empty() {
        examined.value = None;
    }

    if let Some(schema) = schema_of(&examined) {
        job.decoding_hint.call_once(|| {
            let topic = &left_out.topic;
            note(format!(
                "records of '{topic}' seem to be encoded with {schema}; --decode filters them as JSON"
            ));
        });
    }
}
