//! Submits batches to the partitions that this node leads.
//!
//! Batches are validated and submitted in request order, and each gets its own result. Very large batches are validated
//! on a blocking thread (`check_long`). Before a transaction's first batch in a partition, the leader verifies the
//! transaction with its coordinator. The whole request frame counts against `producer_byte_rate`.
//!
//! With acks=all, the ISR must have at least `min.insync.replicas` members. It must also be a majority of the replicas,
//! because Raft needs a majority to commit. Otherwise a batch fails immediately with NOT_ENOUGH_REPLICAS. As in Kafka,
//! `min.insync.replicas` is capped at the replication factor.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use log_store::batch::{self, BatchHeader, ProduceRules, Validated};
use replication::{
    Acks, Completion, CompletionQueue, Partition,
    metadata::access::{
        Quota,
        acl::{Operation::Write, ResourceType::TransactionalId},
    },
};
use tokio::sync::oneshot;

use super::{
    checks::{Check, Checked, check_long, check_schemas},
    pending::PendingAppend,
    transactions::{Transaction, UnverifiedBatch, verify_all},
};
use crate::{
    access::{AccessCheck, quotas::TokenBucket},
    admission::{producer_memory, queue_length, replicas::check_writable},
    broker::Broker,
    context::Context,
    error::{AppendError, ServiceError},
    keys::produce::{self, Admitted},
    partitions::{Topic, TopicCounters, TopicKey},
    schemas::validation,
    tasks,
    topics::ownership::{self, OWNED},
};

/// A practically infinite timeout for acks=0 and acks=1. As in Kafka, only acks=all requests can time out. With acks=0
/// or acks=1 the batch is already in the log, so a timeout error would make the client send a duplicate.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// The only client ID allowed to produce to internal topics, as in Kafka.
const ADMIN_CLIENT_ID: &str = "__admin_client";

#[derive(Debug)]
pub struct AppendOptions {
    /// The size that is charged to `producer_byte_rate`.
    pub request_bytes: usize,
    /// The requested acks level. If this is an error, every batch is rejected with that error, but the quota is still
    /// charged. An authorization failure on the transactional ID takes precedence over the error.
    pub acks: Result<Acks, AppendError>,
    pub timeout: Duration,
    pub transaction: Option<Transaction>,
    pub allows_zstd: bool,
    /// Whether a NOT_LEADER_OR_FOLLOWER error includes the current leader's ID and epoch.
    pub leader_hints: bool,
}

/// A request whose batches are being submitted: call `submit` for each topic, then `finish`.
#[must_use]
pub struct Submission<'a> {
    broker: &'a Arc<Broker>,
    context: &'a Context,
    access: AccessCheck<'a>,
    options: AppendOptions,
    throttle_time: Duration,
    number: u64,
    completions: &'a Arc<CompletionQueue>,
    pending: PendingAppend,
    unverified: Vec<UnverifiedBatch>,
}

impl<'a> Submission<'a> {
    /// Charges the request to the produce quota. A transactional request requires WRITE on its transactional ID.
    /// `number` identifies the request in `completions`.
    pub fn new(
        broker: &'a Arc<Broker>,
        context: &'a Context,
        mut options: AppendOptions,
        number: u64,
        completions: &'a Arc<CompletionQueue>,
    ) -> Self {
        let throttle_time = TokenBucket::of(broker, context, Quota::Produce)
            .map_or(Duration::ZERO, |bucket| bucket.take(options.request_bytes as f64));
        let timeout = match options.acks {
            Ok(Acks::All) | Err(_) => options.timeout,
            Ok(Acks::None | Acks::Leader) => NO_TIMEOUT,
        };
        let pending = PendingAppend::new(timeout, options.leader_hints);
        let access = AccessCheck::new(broker, context);
        if let Some(transaction) = &options.transaction
            && let Err(code) = access.require(Write, (TransactionalId, &transaction.id))
        {
            options.acks = Err(denied(code));
        }
        Self {
            broker,
            context,
            access,
            options,
            throttle_time,
            number,
            completions,
            pending,
            unverified: Vec::new(),
        }
    }

    /// How long the client must pause under `producer_byte_rate`.
    pub fn throttle_time(&self) -> Duration {
        self.throttle_time
    }

    /// Submits each batch to the partition whose index it is paired with. Requires WRITE on the topic. `report` is
    /// called once per batch, in order. An error passed to `report` is the batch's final result. `Ok` means that the
    /// result will come from `PendingAppend::into_results`.
    pub fn submit(
        &mut self,
        topic: &TopicKey,
        batches: impl IntoIterator<Item = (i32, Bytes)>,
        mut report: impl FnMut(i32, Result<(), AppendError>),
    ) {
        let (acks, topic) = match self.authorize(topic) {
            Ok(authorized) => authorized,
            Err(error) => {
                return batches.into_iter().for_each(|(index, _)| report(index, Err(error.clone())));
            }
        };
        let rules = ProduceRules {
            transactional: self.options.transaction.is_some(),
            ..ProduceRules::new(&topic.config, self.options.allows_zstd)
        };
        for (index, records) in batches {
            report(index, self.submit_batch(&topic, &rules, acks, index, records));
        }
    }

    /// Starts transaction verification for the batches that need it.
    pub fn finish(self) -> PendingAppend {
        if let Some(transaction) = self.options.transaction
            && !self.unverified.is_empty()
        {
            verify_all(self.broker, transaction, self.unverified);
        }
        self.pending
    }

    fn authorize(&self, topic: &TopicKey) -> Result<(Acks, Arc<Topic>), AppendError> {
        let acks = self.options.acks.clone()?;
        let topic = self.broker.partitions.authorized_topic(topic, |name| self.access.writes(name));
        topic.map(|topic| (acks, topic)).map_err(|code| match code {
            ErrorCode::UnknownTopicId => AppendError::from_static(code, "unknown topic ID"),
            ErrorCode::UnknownTopicOrPartition => AppendError::from_static(code, "the topic does not exist"),
            _ => denied(code),
        })
    }

    fn submit_batch(
        &mut self,
        topic: &Arc<Topic>,
        rules: &ProduceRules,
        acks: Acks,
        index: i32,
        records: Bytes,
    ) -> Result<(), AppendError> {
        TopicCounters::add(&topic.counters.produce_requests, 1);
        // The key index checks conditions against committed records, so it waits for each commit.
        let acks = if topic.config.has_key_index { Acks::All } else { acks };
        match self.admit(topic, rules, acks, index, records) {
            Ok((partition, batch, admitted)) => self.start(topic, partition, acks, batch, admitted),
            // The leader can change while the request waits for its other batches. So only store this error now, and
            // let `into_results` add the leader hint at the end.
            Err(error) if self.options.leader_hints && error.code == ErrorCode::NotLeaderOrFollower => {
                let slot = self.pending.add_slot(topic, index, None);
                self.pending.set_result(slot, Err(error));
            }
            Err(error) => {
                topic.counters.add_produce_error(error.code);
                return Err(error);
            }
        }
        Ok(())
    }

    /// Runs the synchronous checks on a batch.
    fn admit(
        &self,
        topic: &Topic,
        rules: &ProduceRules,
        acks: Acks,
        index: i32,
        records: Bytes,
    ) -> Result<(Arc<Partition>, Validated, Option<Admitted>), AppendError> {
        let reject = |code, message| Err(AppendError::from_static(code, message));
        if topic.is_internal() && &*self.context.client_id != ADMIN_CLIENT_ID {
            return reject(ErrorCode::InvalidTopicException, "clients may not write to an internal topic");
        }
        if ownership::is_owned(self.broker, topic) {
            return reject(ErrorCode::PolicyViolation, OWNED);
        }
        let partition = match self.broker.partitions.replica(topic, index) {
            Ok(partition) => partition,
            Err(code @ ErrorCode::NotLeaderOrFollower) => {
                return reject(code, "this broker does not lead the partition");
            }
            Err(code) => return reject(code, "the topic has no such partition"),
        };
        if let Err(error) = check_writable(self.broker, topic, &partition, acks) {
            if let Ok(header) = BatchHeader::parse(&records) {
                partition.note_rejection(&header);
            }
            return Err(error);
        }
        let batch = batch::validate_short(records, rules, self.broker.clock.now_ms())?;
        if matches!(batch, Validated::Long(_)) && topic.is_internal() {
            let message = "the batch is too large for an internal topic, which coordinators must load";
            return reject(ErrorCode::MessageTooLarge, message);
        }
        let header = batch.header();
        if !partition.has_remote_leader()
            && !producer_memory::admits(self.broker, self.context, &partition, header.producer_id)
        {
            partition.note_rejection(&header);
            return reject(ErrorCode::KafkaStorageError, producer_memory::EXHAUSTED);
        }
        if !topic.config.has_key_index && !topic.config.waits_for_groups() {
            return Ok((partition, batch, None));
        }
        let admitted = self.admit_to_queue_and_index(topic, &partition, &batch).map_err(|error| {
            if error.error.is_retriable() {
                partition.note_rejection(&header);
            }
            AppendError::new(error.error, error.reason)
        })?;
        Ok((partition, batch, admitted))
    }

    fn admit_to_queue_and_index(
        &self,
        topic: &Topic,
        partition: &Partition,
        batch: &Validated,
    ) -> Result<Option<Admitted>, ServiceError> {
        let (header, index) = (batch.header(), partition.index());
        if !partition.is_duplicate(&header) {
            queue_length::admit(self.broker, topic, index, header.record_count.unsigned_abs().into())?;
        }
        topic.config.has_key_index.then(|| produce::admit(self.broker, topic, index, batch)).transpose()
    }

    /// Appends a batch that passed `admit`, or starts its asynchronous checks if it needs any.
    fn start(
        &mut self,
        topic: &Arc<Topic>,
        partition: Arc<Partition>,
        acks: Acks,
        batch: Validated,
        admitted: Option<Admitted>,
    ) {
        let index = partition.index();
        let slot = self.pending.add_slot(topic, index, (acks == Acks::All).then(|| Arc::clone(&partition)));
        let completion =
            Completion::Queue(Arc::clone(self.completions), PendingAppend::token(self.number, slot));
        let header = batch.header();
        let producer = (header.producer_id, header.producer_epoch);
        let verification =
            header.is_transactional().then(|| partition.start_verification(producer.0, producer.1)).flatten();
        // The broker's own batches are dead letters, or were checked record by record. A retry was checked the first time.
        let needs_schemas = topic.config.schemas.validates_any()
            && !self.context.is_broker_request
            && !matches!(&batch, Validated::Whole(batch) if validation::passes_at_once(self.broker, topic, batch))
            && !partition.is_duplicate(&header);
        if verification.is_none()
            && !needs_schemas
            && let Validated::Whole(batch) = batch
        {
            self.pending.set_size(slot, &batch);
            return match admitted {
                Some(admitted) => admitted.submit(self.broker, batch, completion),
                None => partition.append(batch, acks, completion),
            };
        }
        let (sender, mut check_result) = oneshot::channel();
        match (batch, verification) {
            (batch, Some(verification)) => self.unverified.push(UnverifiedBatch {
                topic: Arc::clone(&topic.info.name),
                partition: index,
                producer,
                batch,
                verification,
                check_result: sender,
            }),
            (Validated::Long(batch), None) => _ = tasks::spawn(check_long(batch, None, sender)),
            (Validated::Whole(batch), None) => _ = sender.send(Ok(Checked { batch, verification: None })),
        }
        if needs_schemas {
            check_result = check_schemas(self.broker, self.context.user_or_address(), topic, check_result);
        }
        let admitted = admitted.map(|it| (Arc::clone(self.broker), it));
        self.pending.checks.push(Check { slot, partition, acks, completion, check_result, admitted });
    }
}

fn denied(code: ErrorCode) -> AppendError {
    AppendError::from_static(code, "no ACL authorizes this write")
}
