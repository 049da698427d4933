//! Decides which records of a chunk are erased.

use std::{
    collections::{HashMap, HashSet},
    ops::{ControlFlow, Range},
    sync::Arc,
    time::Duration,
};

use alluvium_formats::records::{self, bounded, matcher::Matcher};
use alluvium_schemas::{Decoder, JsonStyle, Notes, filtering::judge_stored};
use alluvium_service_core::{
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    keys::entry::Term,
    partitions::{Topic, local_log::corrupt},
    schemas::decoding,
    tasks,
};
use log_store::{RecordBatch, batch::record::Record};
use replication::{PacedThread, ReplicationError};
use uuid::Uuid;

use super::calls::Chunk;

/// A batch is decoded in steps of this time, so that other users get their turn.
const DECODING_STEP: Duration = Duration::from_secs(1);
const TOO_LARGE: &str = "the record is too large to decompress";

pub(super) enum Rule {
    Conditions(Arc<Matcher>),
    /// The matches of an earlier pass, and the records that go with them.
    Related(Related),
}

#[derive(Default)]
pub(super) struct Related {
    /// By the hash of a key, the last offset at which it is erased.
    pub(super) keys: HashMap<u128, i64>,
    /// The matches that take no other record with them.
    pub(super) single: HashSet<i64>,
}

pub(super) enum Verdict {
    Erased {
        key_hash: Option<u128>,
    },
    Undecided(String),
    /// These offsets, from the finding's on, have no record.
    Absent {
        end: i64,
    },
}

/// An offset that is not simply kept.
pub(super) struct Finding {
    pub(super) offset: i64,
    pub(super) verdict: Verdict,
}

pub(super) struct Judge<'a> {
    caller: &'a Caller,
    topic: Uuid,
    rule: Arc<Rule>,
    /// Whether the topic has a subject for its values, and the rule looks at values.
    always_decodes: bool,
    decoder: Decoder,
}

/// What the stored bytes of a chunk show.
#[derive(Default)]
struct Judged {
    findings: Vec<Finding>,
    /// The batches that must be decoded with their schemas.
    encoded: Vec<RecordBatch>,
}

impl<'a> Judge<'a> {
    pub(super) fn new(caller: &'a Caller, topic: &Topic, rule: Rule) -> Self {
        let compares_fields = matches!(&rule, Rule::Conditions(matcher) if matcher.paths().next().is_some());
        Self {
            caller,
            topic: topic.id(),
            rule: Arc::new(rule),
            always_decodes: compares_fields && decoding::has_schema(caller, topic.name()),
            decoder: Decoder::new(JsonStyle::Plain),
        }
    }

    /// The findings are sorted by offset.
    pub(super) async fn judge(&mut self, chunk: Chunk) -> Result<Vec<Finding>, ServiceError> {
        let offsets = chunk.offsets.clone();
        let pacer = Arc::clone(self.caller.broker.node().pacer());
        let stored = StoredPass {
            topic: self.topic,
            rule: Arc::clone(&self.rule),
            always_decodes: self.always_decodes,
        };
        let judged = tasks::run_blocking(move || stored.run(chunk, PacedThread::new(&pacer)));
        let Judged { mut findings, encoded } =
            judged.await.ok_or(ReplicationError::Stopping)?.map_err(corrupt)?;

        for batch in encoded {
            findings = self.decode(&batch, offsets.clone(), findings).await?;
        }
        findings.sort_by_key(|finding| finding.offset);
        Ok(findings)
    }

    async fn decode(
        &mut self,
        batch: &RecordBatch,
        mut offsets: Range<i64>,
        mut findings: Vec<Finding>,
    ) -> Result<Vec<Finding>, ServiceError> {
        let Rule::Conditions(matcher) = &*self.rule else { return Ok(findings) };
        let topic = self.topic;
        let has_schema = self.always_decodes;
        loop {
            let matcher = Arc::clone(matcher);
            let step = move |findings: &mut Vec<Finding>,
                             stored: Record<'_>,
                             decoded: Record<'_>,
                             notes: Notes,
                             decoder: &Decoder| {
                let parts = [decoded.key, decoded.value];
                match decoder.judge_decoded(
                    &matcher,
                    stored.into(),
                    stored.headers,
                    parts,
                    &notes,
                    has_schema,
                ) {
                    Ok(false) => {}
                    Ok(true) => findings.push(erased(topic, &stored)),
                    Err(reason) => {
                        findings.push(Finding { offset: stored.offset, verdict: Verdict::Undecided(reason) })
                    }
                }
                ControlFlow::Continue(())
            };

            let part = (batch, offsets.clone(), DECODING_STEP);
            let stopped_at;
            (findings, stopped_at) =
                decoding::fold(self.caller, &mut self.decoder, part, findings, step).await?;
            let Some(next) = stopped_at else { return Ok(findings) };
            offsets.start = next;
        }
    }
}

/// Judges records without their schemas.
struct StoredPass {
    topic: Uuid,
    rule: Arc<Rule>,
    always_decodes: bool,
}

impl StoredPass {
    fn run(&self, chunk: Chunk, mut thread: PacedThread) -> Result<Judged, String> {
        let mut judged = Judged::default();
        // The offset after the last record so far.
        let mut next = chunk.offsets.start;
        for (batch, is_data) in records::batches(chunk.batches, Vec::new())? {
            if !is_data || batch.record_count() == 0 {
                continue;
            }
            thread.give_way();

            let mut matches = Vec::new();
            let mut needs_decoding = self.always_decodes;
            bounded::for_each(&batch, |record| {
                let offset =
                    record.as_ref().map_or_else(|oversized| oversized.offset, |record| record.offset);
                if !chunk.offsets.contains(&offset) {
                    return ControlFlow::Continue(());
                }
                if chunk.erases_absent && next < offset {
                    judged.findings.push(Finding { offset: next, verdict: Verdict::Absent { end: offset } });
                }
                next = offset + 1;

                match record {
                    Err(_) => judged
                        .findings
                        .push(Finding { offset, verdict: Verdict::Undecided(TOO_LARGE.to_owned()) }),
                    Ok(_) if needs_decoding => {}
                    Ok(record) => match self.is_erased(&record) {
                        Some(true) => matches.push(erased(self.topic, &record)),
                        Some(false) => {}
                        None => needs_decoding = true,
                    },
                }
                ControlFlow::Continue(())
            })?;

            if needs_decoding {
                judged.encoded.push(batch);
            } else {
                judged.findings.append(&mut matches);
            }
        }

        if chunk.erases_absent && next < chunk.offsets.end {
            judged
                .findings
                .push(Finding { offset: next, verdict: Verdict::Absent { end: chunk.offsets.end } });
        }
        Ok(judged)
    }

    /// `None` if the stored bytes do not tell.
    fn is_erased(&self, record: &Record<'_>) -> Option<bool> {
        match (&*self.rule, record.key) {
            (Rule::Conditions(matcher), _) => judge_stored(matcher, (*record).into(), record.headers).ok(),
            (Rule::Related(related), _) if related.single.contains(&record.offset) => Some(true),
            (Rule::Related(_), None) => Some(false),
            (Rule::Related(related), Some(key)) => Some(
                related.keys.get(&Term::Key(key).hash(self.topic)).is_some_and(|last| record.offset <= *last),
            ),
        }
    }
}

fn erased(topic: Uuid, record: &Record<'_>) -> Finding {
    let key_hash = record.key.map(|key| Term::Key(key).hash(topic));
    Finding { offset: record.offset, verdict: Verdict::Erased { key_hash } }
}
