//! Checks that produced records carry the ID of a schema in their subject, and optionally that their data fits it.

use std::{collections::HashMap, ops::ControlFlow, sync::Arc, time::Duration};

use alluvium_formats::records::{self, bounded, json::ProducedRecord};
use alluvium_protocol::{ErrorCode, Str};
use alluvium_schemas::{
    Schema, Stopwatch,
    registry::Image,
    wire::{Framed, Part, Parts, SchemaKey},
};
use log_store::{
    RecordBatch,
    config::{SchemaRules, SubjectStrategy},
};

use super::{Schemas, threads::Work};
use crate::{
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::{AppendError, ServiceError},
    partitions::Topic,
};

/// A response lists at most this many invalid records.
const MAX_INVALID: usize = 100;
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// `TIME_LIMIT` is checked only after this much data, because reading the clock is costly.
const UNTIMED_BYTES: usize = 4096;
/// What each record adds to that data, so that empty ones count too.
const RECORD_OVERHEAD: usize = 100;
/// How long a producer waits for the registry before it is told to retry.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

/// A schema that was found in its subject.
struct Accepted {
    key: SchemaKey,
    /// The parsed schema, if the rules need it.
    schema: Option<Arc<Schema>>,
}

/// Checks the records of one batch, in order, against one image.
struct Checker {
    image: Arc<Image>,
    topic: Arc<str>,
    rules: SchemaRules,
    /// False on a thread that serves clients.
    may_parse: bool,
    /// The last accepted schema of keys, and that of values.
    last: [Option<Accepted>; 2],
    /// The subjects that were checked, where the subject depends on the record's name.
    subjects: HashMap<(SchemaKey, String), bool>,
    /// The position and the reason of each invalid record.
    invalid: Vec<(i32, String)>,
    /// Whether a newer image could accept a record that this one rejects.
    may_be_stale: bool,
    position: i32,
    started: Stopwatch,
    untimed_bytes: usize,
}

impl Checker {
    fn new(image: Arc<Image>, topic: &Topic, may_parse: bool) -> Self {
        Self {
            image,
            topic: Arc::clone(topic.name()),
            rules: topic.config.schemas,
            may_parse,
            last: [None, None],
            subjects: HashMap::new(),
            invalid: Vec::new(),
            may_be_stale: false,
            position: 0,
            started: Stopwatch::start(),
            untimed_bytes: 0,
        }
    }

    /// Checks the next record. `None` is a record that is too large to decompress.
    fn record(&mut self, record: Option<Parts<'_>>) -> ControlFlow<()> {
        let is_due = self.untimed_bytes > UNTIMED_BYTES;
        let is_late = is_due && self.may_parse && self.started.elapsed() > TIME_LIMIT;
        if is_due {
            self.untimed_bytes = 0;
        }
        self.untimed_bytes += RECORD_OVERHEAD + record.map_or(0, |record| record.bytes());

        let result = match record {
            _ if is_late => Err(format!("the batch takes more than {} s to validate", TIME_LIMIT.as_secs())),
            None => Err(format!(
                "it has more than {} MiB, which is too much to validate",
                bounded::MAX_RECORD_BYTES >> 20
            )),
            Some(record) => self.check_parts(record),
        };
        if let Err(reason) = result {
            self.invalid.push((self.position, reason));
        }
        self.position += 1;

        if is_late || self.invalid.len() >= MAX_INVALID {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    fn check_parts(&mut self, record: Parts<'_>) -> Result<(), String> {
        for (part, is_validated) in Part::BOTH.into_iter().zip(self.rules.validates()) {
            if is_validated && let Some(framed) = record.framed(part) {
                let checked = framed.map_err(String::from).and_then(|framed| self.check_part(part, &framed));
                checked.map_err(|reason| format!("invalid {}: {reason}", part.name()))?;
            }
        }
        Ok(())
    }

    fn check_part(&mut self, part: Part, framed: &Framed<'_>) -> Result<(), String> {
        let key = framed.key;
        let strategy = self.rules.strategies[part as usize];
        if self.last[part as usize].as_ref().is_none_or(|last| last.key != key) {
            self.last[part as usize] = Some(self.accept(part, key, strategy)?);
        }
        let Some(Accepted { schema: Some(schema), .. }) = &self.last[part as usize] else { return Ok(()) };

        let subject = match strategy {
            SubjectStrategy::Topic => None,
            SubjectStrategy::Record => Some(schema.record_name(framed)?),
            SubjectStrategy::TopicRecord => Some(format!("{}-{}", self.topic, schema.record_name(framed)?)),
        };
        let fits = if self.rules.validates_payload { schema.validate(framed) } else { Ok(()) };

        if let Some(subject) = subject
            && self.require_subject(key, subject).is_err()
        {
            // The producer may not be allowed to see the schema, and so its record name.
            return Err(format!("{key} is not a version of the subject that its record name leads to"));
        }
        fits.map_err(|reason| format!("it does not match {key}: {reason}"))
    }

    /// Makes the checks that depend on the schema alone, and not on the record's data.
    fn accept(&mut self, part: Part, key: SchemaKey, strategy: SubjectStrategy) -> Result<Accepted, String> {
        let Some(entry) = self.image.entries(key).next().cloned() else {
            self.may_be_stale = true;
            return Err(format!("{key} is not registered"));
        };
        if strategy == SubjectStrategy::Topic {
            self.require_subject(key, part.subject_of(&self.topic))?;
        }

        let needs_schema = self.rules.validates_payload || strategy != SubjectStrategy::Topic;
        let schema = if !needs_schema {
            None
        } else if self.may_parse {
            Some(self.image.parse(&entry)?)
        } else {
            Some(self.image.cached(&entry).ok_or("the schema is not parsed yet")?)
        };
        Ok(Accepted { key, schema })
    }

    /// Fails unless the schema is a version of the subject. A soft-deleted version counts, because producers cache its ID.
    fn require_subject(&mut self, key: SchemaKey, subject: String) -> Result<(), String> {
        let place = (key, subject);
        if !self.subjects.contains_key(&place) {
            let is_version =
                self.image.entries(key).any(|entry| self.image.is_in_subject(entry.id, &place.1));
            self.subjects.insert(place.clone(), is_version);
        }

        if !self.subjects[&place] {
            self.may_be_stale = true;
            return Err(format!("{key} is not a version of subject '{:.300}'", place.1));
        }
        Ok(())
    }
}

/// The magic byte and the schema ID as one number. Two numbers that no prefix can have stand for data that is too
/// short, and for data that is absent or not validated.
#[inline(always)]
fn prefix_of(data: Option<&[u8]>, is_validated: bool) -> u64 {
    match data {
        Some(&[magic, a, b, c, d, ..]) if is_validated => u64::from_be_bytes([0, 0, 0, magic, a, b, c, d]),
        Some(_) if is_validated => u64::MAX - 1,
        _ => u64::MAX,
    }
}

/// Whether a batch is valid by what this node has in memory. Looks only at IDs, so it may run on a thread that serves clients.
pub(crate) fn passes_at_once(broker: &Broker, topic: &Topic, batch: &RecordBatch) -> bool {
    let Some(image) = broker.state::<Schemas>().known() else { return false };
    if topic.config.schemas.validates_payload {
        return false;
    }

    let mut checker = Checker::new(image, topic, false);
    let validates = topic.config.schemas.validates();
    let is_by_topic = topic.config.schemas.strategies == [SubjectStrategy::Topic; 2];
    // The prefixes of the last record, if nothing but these decides whether a record is valid.
    let mut passed = None;
    let read = records::for_each(batch, |record| {
        // Nearly all records repeat the prefixes of the one before.
        let prefixes = (prefix_of(record.key, validates[0]), prefix_of(record.value, validates[1]));
        let is_plain = is_by_topic && record.headers.is_empty();
        if !(is_plain && passed == Some(prefixes)) && checker.invalid.is_empty() {
            let _ = checker.record(Some(record.into()));
            passed = is_plain.then_some(prefixes);
        }
    });
    read.is_ok() && checker.invalid.is_empty()
}

/// Runs `visit` on the known image, and again on the current one if that could change the result.
async fn check(
    broker: &Arc<Broker>,
    user: &str,
    topic: &Topic,
    visit: impl Fn(&mut Checker) -> Result<(), String> + Clone + Send + 'static,
) -> Result<(), AppendError> {
    let run = async |image| {
        let mut checker = Checker::new(image, topic, true);
        let visit = visit.clone();
        let checked = broker.state::<Schemas>().threads.run(Work::Validating, user, move || {
            checker.started = Stopwatch::start();
            visit(&mut checker).map(|()| (checker.invalid, checker.may_be_stale))
        });
        checked
            .await
            .map_err(|error| AppendError::new(error.error, error.reason))?
            .map_err(|reason| AppendError::new(ErrorCode::InvalidRecord, reason))
    };

    let (mut invalid, may_be_stale) = run(broker.state::<Schemas>().known().unwrap_or_default()).await?;
    if may_be_stale {
        let current = super::current_within(broker, LOOKUP_TIMEOUT).await;
        let image = current.map_err(|error| AppendError::new(ErrorCode::NotEnoughReplicas, error.reason))?;
        (invalid, _) = run(image).await?;
    }

    let Some((position, reason)) = invalid.first() else { return Ok(()) };
    let error = AppendError::new(ErrorCode::InvalidRecord, format!("record {position}: {reason}"));
    Err(AppendError {
        records: invalid.into_iter().map(|(at, reason)| (at, Str::from(reason))).collect(),
        ..error
    })
}

pub(crate) async fn check_batch(
    broker: &Arc<Broker>,
    user: &str,
    topic: &Topic,
    batch: &RecordBatch,
) -> Result<(), AppendError> {
    let batch = batch.clone();
    check(broker, user, topic, move |checker| {
        bounded::for_each(&batch, |record| checker.record(record.ok().map(Parts::from)))
    })
    .await
}

/// For front ends whose clients send records, which are checked before any is written.
pub async fn check_records(
    caller: &Caller,
    topic: &Topic,
    records: &[ProducedRecord],
) -> Result<(), ServiceError> {
    let records = Arc::<[ProducedRecord]>::from(records);
    let visit = move |checker: &mut Checker| {
        let _ = records.iter().try_for_each(|record| checker.record(Some(record.into())));
        Ok(())
    };
    Ok(check(&caller.broker, &caller.context.user_or_address(), topic, visit).await?)
}
