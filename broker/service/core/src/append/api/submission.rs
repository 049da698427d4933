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
use consumer_groups::Producer;
use log_store::batch::{self, BatchHeader, ProduceRules, Validated};
use replication::{
    Acks, Completion, CompletionQueue, Partition, VerificationGuard,
    metadata::access::{
        Quota,
        acl::{Operation::Write, ResourceType::TransactionalId},
    },
};
use tokio::sync::oneshot;

use super::{
    checks::{Check, CheckResult, Checked, check_long, check_schemas},
    pending::PendingAppend,
    transactions::{Transaction, UnverifiedBatch, verify_all},
};
use crate::{
    access::{AccessCheck, quotas::TokenBucket},
    accounting::{Flow, Tally},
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
    tally: Tally<'a>,
}

/// A batch that has passed the synchronous checks.
struct AdmittedBatch {
    partition: Arc<Partition>,
    batch: Validated,
    /// Set if the key index makes the append.
    key_index: Option<Admitted>,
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
            tally: broker.accounting.tally(context, Flow::Write, ""),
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
                for (index, _) in batches {
                    report(index, Err(error.clone()));
                }
                return;
            }
        };

        let rules = rules_of(&topic, self.options.transaction.is_some(), self.options.allows_zstd);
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

        let authorized = self.broker.partitions.authorized_topic(topic, |name| self.access.writes(name));
        let topic = authorized.map_err(|code| match code {
            ErrorCode::UnknownTopicId => AppendError::from_static(code, "unknown topic ID"),
            ErrorCode::UnknownTopicOrPartition => AppendError::from_static(code, "the topic does not exist"),
            _ => denied(code),
        })?;
        Ok((acks, topic))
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
        self.tally.add(Some(topic.id()), records.len());

        // The key index checks conditions against committed records, so it waits for each commit.
        let acks = if topic.config.has_key_index { Acks::All } else { acks };
        match self.admit(topic, rules, acks, index, records) {
            Ok(admitted) => self.start(topic, acks, admitted),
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
    ) -> Result<AdmittedBatch, AppendError> {
        let reject = |code, message| Err(AppendError::from_static(code, message));

        check_open_to_client(self.broker, self.context, topic)?;

        let partition = match self.broker.partitions.replica(topic, index) {
            Ok(partition) => partition,
            Err(code @ ErrorCode::NotLeaderOrFollower) => {
                return reject(code, "this broker does not lead the partition");
            }
            Err(code) => return reject(code, "the topic has no such partition"),
        };
        if let Err(error) = check_writable(self.broker, topic, &partition, acks) {
            // If the producer retries this batch, its later ones must not overtake the retry.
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
            return Ok(AdmittedBatch { partition, batch, key_index: None });
        }
        let key_index = self.admit_to_queue_and_index(topic, &partition, &batch).map_err(|error| {
            if error.error.is_retriable() {
                partition.note_rejection(&header);
            }
            AppendError::new(error.error, error.reason)
        })?;
        Ok(AdmittedBatch { partition, batch, key_index })
    }

    fn admit_to_queue_and_index(
        &self,
        topic: &Topic,
        partition: &Partition,
        batch: &Validated,
    ) -> Result<Option<Admitted>, ServiceError> {
        let header = batch.header();
        let index = partition.index();
        if !partition.is_duplicate(&header) {
            queue_length::admit(self.broker, topic, index, header.record_count.unsigned_abs().into())?;
        }

        if !topic.config.has_key_index {
            return Ok(None);
        }
        produce::admit(self.broker, topic, index, batch).map(Some)
    }

    /// Appends a batch that passed `admit`, or starts its asynchronous checks if it needs any.
    fn start(&mut self, topic: &Arc<Topic>, acks: Acks, admitted: AdmittedBatch) {
        let AdmittedBatch { partition, batch, key_index } = admitted;
        let index = partition.index();
        let quorum_partition = (acks == Acks::All).then(|| Arc::clone(&partition));
        let slot = self.pending.add_slot(topic, index, quorum_partition);
        let token = PendingAppend::token(self.number, slot);
        let completion = Completion::Queue(Arc::clone(self.completions), token);

        let header = batch.header();
        let verification = if header.is_transactional() {
            partition.start_verification(header.producer_id, header.producer_epoch)
        } else {
            None
        };
        // A retry was checked the first time.
        let needs_schemas = self.needs_schema_check(topic, &batch) && !partition.is_duplicate(&header);

        if verification.is_none()
            && !needs_schemas
            && let Validated::Whole(batch) = batch
        {
            self.pending.set_size(slot, &batch);
            match key_index {
                Some(admitted) => admitted.submit(self.broker, batch, completion),
                None => partition.append(batch, acks, completion),
            }
            return;
        }

        let mut check_result = self.verify_and_validate(topic, index, &header, batch, verification);
        if needs_schemas {
            check_result = check_schemas(self.broker, self.context.user_or_address(), topic, check_result);
        }
        let admitted = key_index.map(|admitted| (Arc::clone(self.broker), admitted));
        self.pending.checks.push(Check { slot, partition, acks, completion, check_result, admitted });
    }

    /// Whether the batch's schemas must be checked asynchronously.
    fn needs_schema_check(&self, topic: &Topic, batch: &Validated) -> bool {
        // The broker's own batches are dead letters, or were checked record by record.
        if !topic.config.schemas.validates_any() || self.context.is_broker_request {
            return false;
        }
        match batch {
            Validated::Whole(batch) => !validation::passes_at_once(self.broker, topic, batch),
            Validated::Long(_) => true,
        }
    }

    /// Arranges for the batch's transaction to be verified, and then for a large batch to be validated. If it needs
    /// neither, the result is ready at once.
    fn verify_and_validate(
        &mut self,
        topic: &Topic,
        index: i32,
        header: &BatchHeader,
        batch: Validated,
        verification: Option<VerificationGuard>,
    ) -> CheckResult {
        let (sender, check_result) = oneshot::channel();
        match (batch, verification) {
            // `finish` verifies these batches together.
            (batch, Some(verification)) => {
                self.unverified.push(UnverifiedBatch {
                    topic: Arc::clone(&topic.info.name),
                    partition: index,
                    producer: Producer::from_wire(header.producer_id, header.producer_epoch),
                    batch,
                    verification,
                    check_result: sender,
                });
            }
            (Validated::Long(batch), None) => {
                tasks::spawn(check_long(batch, None, sender));
            }
            (Validated::Whole(batch), None) => {
                // This cannot fail, because the receiver is still here.
                let _ = sender.send(Ok(Checked { batch, verification: None }));
            }
        }
        check_result
    }
}

/// Fails if only the broker may write the topic.
pub(super) fn check_open_to_client(
    broker: &Broker,
    context: &Context,
    topic: &Topic,
) -> Result<(), AppendError> {
    if topic.is_internal() && &*context.client_id != ADMIN_CLIENT_ID {
        let message = "clients may not write to an internal topic";
        return Err(AppendError::from_static(ErrorCode::InvalidTopicException, message));
    }
    if ownership::is_owned(broker, topic) {
        return Err(AppendError::from_static(ErrorCode::PolicyViolation, OWNED));
    }
    Ok(())
}

pub(super) fn rules_of(topic: &Topic, transactional: bool, allows_zstd: bool) -> ProduceRules {
    ProduceRules {
        transactional,
        check_header: super::validation::header_check(topic),
        ..ProduceRules::new(&topic.config, allows_zstd)
    }
}

fn denied(code: ErrorCode) -> AppendError {
    AppendError::from_static(code, "no ACL authorizes this write")
}
