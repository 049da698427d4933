//! Selects the records of a batch that match the filter flags of `topic copy`. With `--decode`, records that are encoded with
//! a schema are matched as JSON, but still copied as they are stored.

use std::{collections::BTreeSet, sync::PoisonError};

use alluvium_client::{
    TopicPartition,
    failure::{Exit, Failure},
};
use alluvium_formats::records::{self, json::ConsumedRecord};
use alluvium_schemas::{
    JsonStyle,
    filtering::{Judgement, judge_stored},
};
use log_store::{RecordBatch, batch::record::Record};

use super::Job;
use crate::commands::schema::codecs::Decoding;

/// Fails if the source's schemas lack a field that `--where` names.
pub(super) async fn require_fields(job: &Job<'_>) -> Result<(), Failure> {
    if decodes(job) && !job.arguments.selection.field.is_empty() {
        connect(job).await?;
    }
    Ok(())
}

fn decodes(job: &Job<'_>) -> bool {
    (job.arguments.decode || job.arguments.selection.undecodable) && !job.matcher.is_empty()
}

async fn connect(job: &Job<'_>) -> Result<Decoding, Failure> {
    let Some(api) = job.clusters.source_registry(job.arguments).connect().await? else {
        let failure = Failure::usage("--decode", "the source has no schema registry to decode with");
        return Err(failure.hint("--from-registry URL"));
    };
    let mut decoding = Decoding::new(api, JsonStyle::Plain);
    decoding.require_fields(&job.topics.source.name, &job.arguments.selection.field).await?;
    Ok(decoding)
}

pub(super) struct Filter<'a> {
    job: &'a Job<'a>,
    /// Decodes records with the schema registry, to which it connects when it is first needed.
    decoding: Option<Decoding>,
    /// The partitions with a record that the conditions could not be applied to.
    pub(super) undecided_partitions: BTreeSet<i32>,
}

impl<'a> Filter<'a> {
    pub(super) fn new(job: &'a Job<'a>) -> Self {
        Self { job, decoding: None, undecided_partitions: BTreeSet::new() }
    }

    /// The records that are in range and match, as they are stored.
    pub(super) async fn apply(
        &mut self,
        partition: &TopicPartition,
        batch: &RecordBatch,
        is_in_range: &(dyn Fn(&Record<'_>) -> bool + Sync),
    ) -> Result<Vec<ConsumedRecord>, Failure> {
        let job = self.job;
        let index = partition.partition;
        let undecided_partitions = &mut self.undecided_partitions;
        let mut keeps = |offset: i64, judgement: Judgement| {
            judgement.unwrap_or_else(|reason| {
                undecided_partitions.insert(index);
                job.undecided.lock().unwrap_or_else(PoisonError::into_inner).add(index, offset, reason);
                false
            })
        };

        let decodes = decodes(job);
        let mut kept = Vec::new();
        visit(partition, batch, &mut |record| {
            if !is_in_range(&record) {
                return;
            }
            if decodes || keeps(record.offset, judge_stored(&job.matcher, record.into(), record.headers)) {
                kept.push(ConsumedRecord::new(&partition.topic, index, record));
            }
        })?;
        if !decodes {
            return Ok(kept);
        }

        let decoding = match &mut self.decoding {
            Some(decoding) => decoding,
            none => none.insert(connect(job).await?),
        };
        decoding.prepare(&kept).await?;
        kept.retain(|record| keeps(record.offset, decoding.judge(&job.matcher, record)));
        Ok(kept)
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
