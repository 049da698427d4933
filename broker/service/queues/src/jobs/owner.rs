//! Connects the attempts of jobs to the queue that schedules them.
//!
//! As a `QueueOwner`, it adjusts the settings of the queues on a job topic. As a `Driver`, it takes over the deliveries
//! and acknowledgements of the queue that is named like the topic, and passes each to `JobQueue`.

use std::{
    any::Any,
    collections::HashMap,
    convert::Infallible,
    ops::Range,
    sync::{Arc, Mutex},
};

use alluvium_formats::records::json::ConsumedRecord;
use alluvium_service_core::{
    broker::Broker,
    configs::{group_settings::QueueKind, queue_policy::QueuePolicy},
    lock,
    partitions::Topic,
};
use consumer_groups::share::queue::{RecordMeta, receipts::Settlement};
use replication::{Partition, metadata::MetadataImage};

use super::{
    attempts::{Attempts, JobQueue, reuse_headers},
    event::{STATE, State, Status},
};
use crate::queues::{
    AckRanges, AcquiredBatches,
    driver::{Driven, Driver, Rejection, Report},
    hosted::HostedQueue,
    named,
    owner::{QueueName, QueueOwner},
    settings::Settings,
};

pub(super) struct JobQueues;

impl QueueOwner for JobQueues {
    fn configure(
        &self,
        _: &Broker,
        image: &MetadataImage,
        queue: QueueName<'_>,
        _: &QueuePolicy<'_>,
        settings: &mut Settings,
    ) {
        if QueueKind::of(image, queue.topic) != QueueKind::Jobs {
            return;
        }
        // Only events have this header, and no share group delivers them.
        settings.skipped_header = Some(STATE);
        // The group that shares the topic's name runs the jobs.
        if queue.shared().is_some() {
            settings.policy.runs_jobs = true;
            settings.policy.reads_backlog = true;
            settings.cancelled_by =
                |event| (State::of(event) == State::Cancelled).then(|| Status::of(event).event.job);
        }
    }

    fn has_work(&self, _: &Broker, _: &MetadataImage, topic: &Topic, _round: u64) -> bool {
        topic.config.has_jobs
    }

    fn driver(&self, settings: &Settings) -> Option<Box<dyn Driver>> {
        settings.policy.runs_jobs.then(|| Box::<JobDriver>::default() as _)
    }
}

/// The partition's job queue, if it is loaded.
pub(super) fn loaded(broker: &Broker, partition: &Partition) -> Option<JobQueue> {
    let hosted = named::loaded(broker, partition)?;
    let driver: &dyn Any = hosted.driver.as_deref()?;
    Some(driver.downcast_ref::<JobDriver>()?.on(&hosted))
}

#[derive(Default)]
struct JobDriver(Arc<Mutex<Attempts>>);

impl JobDriver {
    fn on(&self, hosted: &Arc<HostedQueue>) -> JobQueue {
        JobQueue { hosted: Arc::clone(hosted), attempts: Arc::clone(&self.0) }
    }
}

impl Driver for JobDriver {
    fn run<'a>(&'a self, broker: &'a Arc<Broker>, queue: &'a Arc<HostedQueue>) -> Driven<'a, Infallible> {
        Box::pin(async move { self.on(queue).expire_jobs(broker).await })
    }

    fn begin(&self, log_end: i64) {
        lock(&self.0).note_change_below(log_end);
    }

    fn begin_scan(&self) -> i64 {
        lock(&self.0).begin_scan()
    }

    fn check_scanned<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a Arc<HostedQueue>,
        records: &'a mut Vec<RecordMeta>,
        key_hashes: &'a [u128],
    ) -> Driven<'a, ()> {
        Box::pin(async move { self.on(queue).check_jobs(broker, records, key_hashes).await })
    }

    fn end_scan(&self, broker: &Broker, queue: &Arc<HostedQueue>) {
        self.on(queue).end_scan(broker);
    }

    fn deliver<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a Arc<HostedQueue>,
        records: Vec<(RecordMeta, i16)>,
        member: &'a str,
        lock_ms: Option<i64>,
    ) -> Driven<'a, AcquiredBatches> {
        Box::pin(async move { self.on(queue).start_attempts(broker, records, member, lock_ms).await })
    }

    fn settle(
        &self,
        broker: &Arc<Broker>,
        queue: &Arc<HostedQueue>,
        member: &str,
        reports: Vec<(i64, Report)>,
        settlement: Settlement,
    ) -> Driven<'static, Vec<(i64, Rejection)>> {
        Box::pin(self.on(queue).settle_jobs(broker, member, reports, settlement))
    }

    fn acknowledge(
        &self,
        broker: &Arc<Broker>,
        queue: &Arc<HostedQueue>,
        member: &str,
        acks: &AckRanges,
    ) -> Driven<'static, ()> {
        Box::pin(self.on(queue).acknowledge_jobs(broker, member, acks))
    }

    fn abandon(&self, queue: &Arc<HostedQueue>, member: &str) {
        self.on(queue).abandon_jobs(member);
    }

    fn purge<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a Arc<HostedQueue>,
        offsets: &'a mut Range<i64>,
    ) -> Driven<'a, u64> {
        Box::pin(async move { self.on(queue).purge_jobs(broker, offsets).await })
    }

    fn reuse_headers<'a>(
        &'a self,
        broker: &'a Arc<Broker>,
        queue: &'a Arc<HostedQueue>,
        records: &'a [ConsumedRecord],
    ) -> Driven<'a, HashMap<i64, String>> {
        Box::pin(async move { reuse_headers(broker, &self.on(queue), records).await })
    }
}
