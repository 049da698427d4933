//! The settings that a loaded queue works with.

use std::{sync::Arc, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::{
        dead_letter_route::DeadLetterRoute,
        group_settings::{QueueKind, Reset},
        queue_policy::{Order, QueuePolicy, UNLIMITED},
    },
};
use consumer_groups::{
    pause::Pauses,
    share::{
        Cause,
        queue::{Policy, length::Length, locks::LockTerms},
    },
};
use log_store::{batch::record::Record, config::MIRROR_STATE};
use replication::Isolation;

use super::{
    dead_letters::Destination,
    owner::{QueueName, owners},
};

/// A lock that is longer than this is stored before its record is delivered. Others are stored within a second.
const LONG_LOCK_MS: i64 = 60_000;

pub const MAX_LOCKS: usize = 120_000;

/// A queue's effective settings, derived from its policy and its topic, and then completed by the features that own it,
/// such as jobs or AMQP.
#[derive(Clone)]
pub struct Settings {
    pub policy: Policy,
    pub isolation: Isolation,
    pub(super) may_renew: bool,
    pub(super) pauses: Arc<Pauses>,
    /// The group's dead-letter topic, or empty.
    pub dead_letters: String,
    /// Takes the place of that topic.
    pub destination: Option<Arc<dyn Destination>>,
    /// Why no dead letter may be written now.
    pub suspension: Option<String>,
    pub(super) copies_records: bool,
    /// Whether a record whose time to live has ended gets no dead letter, although others may.
    pub drops_expired: bool,
    pub length_limit: Option<Length>,
    /// The length above which the queue drops its oldest records.
    pub max_ready: Option<Length>,
    /// Where a new queue starts if its group does not say, whichever consumer comes first.
    pub default_reset: Option<Reset>,
    /// Only the records whose keys match are delivered.
    pub key_filter: Option<KeyFilter>,
    /// Records with this header are not delivered.
    pub(crate) skipped_header: Option<&'static [u8]>,
    /// The queue's delay does not apply to records with this header, because they got it when they were sent.
    pub undelayed_header: Option<&'static [u8]>,
    /// Returns the offset of an earlier record that this one cancels.
    pub(crate) cancelled_by: fn(&Record<'_>) -> Option<i64>,
    /// Whether sampled records get spans.
    pub(super) is_traced: bool,
    pub(super) is_mirrored: bool,
    /// Whether the group is the queue of the topic that has its name (a named queue or a job queue), and not an ordinary
    /// share group.
    is_named_or_jobs: bool,
}

#[derive(Clone)]
pub struct KeyFilter {
    pub pattern: String,
    pub matches: fn(pattern: &str, key: Option<&[u8]>) -> bool,
}

impl Settings {
    pub fn of(broker: &Broker, group: &str, topic: &str) -> Self {
        let image = broker.node().metadata();
        let layers = QueuePolicy::on_topic(broker, &image, group, topic);
        let resolved = layers.resolve();

        let topic_delay_ms = || image.topics.get(topic)?.configs.get("delivery.delay.ms")?.parse().ok();
        let has_authorizer = broker.config().security.authorizer.is_some();
        let route =
            if has_authorizer { DeadLetterRoute::of(broker, &image, group, Some(topic)) } else { None };

        let mut settings = Self {
            suspension: route.and_then(|route| route.suspension(broker)),
            destination: None,
            drops_expired: false,

            undelayed_header: None,
            length_limit: None,
            max_ready: None,
            default_reset: None,
            key_filter: None,
            skipped_header: None,
            cancelled_by: |_| None,
            is_traced: broker.exporter().is_some(),
            policy: Policy {
                reads_committed: resolved.isolation == Isolation::ReadCommitted,
                lock_ms: lock_ms(resolved.lock),
                delivery_limit: resolved.delivery_limit,
                max_locks: resolved.max_locks,
                lookahead: resolved.lookahead,
                backoff_ms: millis(resolved.backoff),
                max_backoff_ms: millis(resolved.max_backoff),
                delay_ms: resolved.delay.map(millis).or_else(topic_delay_ms).unwrap_or(0),
                has_dead_letters: resolved.dead_letter_topic.is_some(),
                ttl_ms: resolved.time_to_live.map_or(0, millis),
                orders_by_key: resolved.order == Order::ByKey,
                batches_keys: false,
                runs_jobs: false,
                reads_backlog: false,
            },
            is_mirrored: image
                .topics
                .get(topic)
                .is_some_and(|topic| topic.configs.contains_key(MIRROR_STATE)),
            is_named_or_jobs: layers.group.kind != QueueKind::Plain,

            isolation: resolved.isolation,
            may_renew: resolved.may_renew,
            pauses: Arc::new(layers.group.pauses()),
            dead_letters: resolved.dead_letter_topic.unwrap_or_default().to_owned(),
            copies_records: resolved.copies_records,
        };

        for owner in owners(broker) {
            owner.configure(broker, &image, QueueName { group, topic }, &layers, &mut settings);
        }
        if settings.is_mirrored {
            settings.leave_records_to_source();
        }
        settings
    }

    /// Only the source of a mirrored topic expires, drops and dead-letters its records.
    fn leave_records_to_source(&mut self) {
        self.policy.ttl_ms = 0;
        self.policy.delivery_limit = UNLIMITED;
        self.max_ready = None;
        if self.policy.has_dead_letters {
            self.suspension = Some("the queue's topic is mirrored".to_owned());
        }
    }

    /// Whether a scan of the log has the same result under both settings.
    pub(super) fn scans_like(&self, other: &Self) -> bool {
        self.policy == other.policy
            && self.isolation == other.isolation
            && self.key_pattern() == other.key_pattern()
            && self.skipped_header == other.skipped_header
            && self.undelayed_header == other.undelayed_header
    }

    fn key_pattern(&self) -> Option<&str> {
        self.key_filter.as_ref().map(|filter| filter.pattern.as_str())
    }

    /// Whether a record that has failed for this cause gets no dead letter, although others may.
    pub(super) fn drops(&self, cause: Cause) -> bool {
        cause == Cause::TimeToLive && self.drops_expired
    }

    /// Whether a consumer gets its records, or the renewal of their locks, only after the locks are stored.
    ///
    /// A failover loses a lock that is not stored yet, and its record is then delivered again at once. A lock without
    /// `terms.is_stored` is never stored, so there is nothing to wait for. Any other is worth the wait if:
    ///
    /// - the queue is a named queue or a job queue;
    /// - the consumer has chosen the lock's duration (`terms.duration_ms`);
    /// - the queue delivers the records of each key in order; or
    /// - the queue's locks are long.
    pub(super) fn waits_for_store(&self, terms: LockTerms) -> bool {
        terms.is_stored
            && (self.is_named_or_jobs
                || terms.duration_ms.is_some()
                || self.policy.orders_by_key
                || self.policy.lock_ms > LONG_LOCK_MS)
    }
}

/// The duration of a lock. Only SQS allows 0, as a visibility timeout, so other consumers get a second instead.
pub(super) fn lock_ms(lock: Duration) -> i64 {
    if lock.is_zero() { 1000 } else { millis(lock) }
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
