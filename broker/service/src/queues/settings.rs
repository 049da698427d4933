//! The settings that a loaded queue works with.

use std::sync::Arc;

use consumer_groups::share::{
    Cause,
    queue::{Policy, length::Length, locks::LockTerms},
};
use replication::{Isolation, metadata::MetadataImage};

use crate::{
    amqp::{self, Amqp},
    broker::Broker,
    configs::group_settings::{COPIES_RECORDS, DEAD_LETTERS, GroupSettings, QueueKind},
    sqs::definition::Definition,
};

/// A lock that is longer than this is stored before its record is delivered. Others are stored within a second.
const LONG_LOCK_MS: i64 = 60_000;

/// For AMQP and SQS queues, and MQTT's shared subscriptions. A FIFO queue also looks this far for a message group that is not blocked.
const MAX_LOCKS: usize = 120_000;
const AMQP_PRIORITY_LOOKAHEAD: usize = 100_000;
/// A length limit is exact for the records that the queue has read.
const AMQP_LENGTH_LOOKAHEAD: u64 = 20_000;

/// A queue's effective settings, derived from the group and topic configuration.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Settings {
    pub(super) policy: Policy,
    pub(super) isolation: Isolation,
    pub(super) may_renew: bool,
    pub(super) dead_letters: String,
    pub(super) copies_records: bool,
    /// Whether the topic holds jobs, whose events are not delivered.
    pub(super) skips_events: bool,
    /// Whether sampled records get spans.
    pub(super) is_traced: bool,
    /// For a shared subscription of MQTT, the filter that the keys of its records match.
    pub(super) mqtt_filter: Option<String>,
    is_named: bool,
    /// The AMQP queue that this group serves.
    pub(super) amqp: Option<Arc<amqp::topology::Queue>>,
    /// Set if this group serves an SQS queue.
    pub(super) sqs: Option<SqsSettings>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct SqsSettings {
    /// Whether `Settings::dead_letters` is the target of a redrive policy.
    pub(super) has_redrive: bool,
    /// Whether messages expire because of the queue's retention period. They are not dead-lettered then.
    pub(super) has_retention: bool,
}

impl Settings {
    pub(super) fn of(broker: &Broker, group: &str, topic: &str) -> Self {
        let image = broker.node.metadata();
        let settings = GroupSettings::of(&broker.config, &image, group);
        let settings = if group == topic { settings } else { settings.without_redrive() };
        let of_topic = || image.topics.get(topic)?.configs.get("delivery.delay.ms")?.parse().ok();
        let reads_committed = settings.text("share.isolation.level") == "read_committed";
        let amqp = broker
            .state::<Amqp>()
            .topology_of(&image)
            .by_topic
            .get(topic)
            .filter(|_| group == topic)
            .cloned();
        let mut own = Self {
            amqp,
            sqs: None,
            mqtt_filter: crate::mqtt::filter_of_group(broker, group, topic).map(str::to_owned),
            is_traced: broker.exporter.is_some(),
            policy: Policy {
                reads_committed,
                lock_ms: settings.number("share.record.lock.duration.ms"),
                delivery_limit: settings.number("share.delivery.count.limit"),
                max_locks: settings.number("share.partition.max.record.locks"),
                lookahead: settings.number("share.lookahead.records"),
                backoff_ms: settings.number("share.retry.backoff.ms"),
                max_backoff_ms: settings.number("share.retry.backoff.max.ms"),
                delay_ms: Some(settings.number("share.delivery.delay.ms"))
                    .filter(|ms| *ms >= 0)
                    .or_else(of_topic)
                    .unwrap_or(0),
                has_dead_letters: !settings.text(DEAD_LETTERS).is_empty(),
                ttl_ms: settings.number("share.record.ttl.ms"),
                orders_by_key: settings.text("share.order") == "key",
                batches_keys: false,
                runs_jobs: group == topic && settings.kind == QueueKind::Jobs,
            },
            is_named: settings.kind != QueueKind::Plain,
            skips_events: QueueKind::of(&image, topic) == QueueKind::Jobs,
            isolation: if reads_committed { Isolation::ReadCommitted } else { Isolation::ReadUncommitted },
            may_renew: settings.text("share.renew.acknowledge.enable") == "true",
            dead_letters: settings.text(DEAD_LETTERS).to_owned(),
            copies_records: settings.text(COPIES_RECORDS) == "true",
        };
        if own.mqtt_filter.is_some() && !settings.is_set("share.delivery.count.limit") {
            own.policy.delivery_limit = i16::MAX;
        }
        own.apply_amqp_arguments(settings);
        if let Some(definition) = Definition::named(&image, topic).filter(|_| group == topic) {
            own.apply_sqs_attributes(&image, settings, &definition);
        }
        let is_of_other_protocol = own.amqp.is_some() || own.sqs.is_some() || own.mqtt_filter.is_some();
        if is_of_other_protocol && !settings.is_set("share.partition.max.record.locks") {
            own.policy.max_locks = MAX_LOCKS;
        }
        own
    }

    /// An AMQP queue's arguments take precedence over the group's settings, and its defaults over the broker's.
    fn apply_amqp_arguments(&mut self, group: GroupSettings<'_>) {
        let (Some(options), policy) = (self.amqp.as_ref().map(|it| &it.options), &mut self.policy) else {
            return;
        };
        match options.delivery_limit {
            Some(returns) => policy.delivery_limit = returns as i16 + 1,
            None if !group.is_set("share.delivery.count.limit") => policy.delivery_limit = i16::MAX,
            None => {}
        }
        if !group.is_set("share.lookahead.records") {
            let for_length =
                options.max_length.map_or(0, |it| it.records.min(AMQP_LENGTH_LOOKAHEAD) as usize + 1);
            let for_priority = if options.max_priority > 0 { AMQP_PRIORITY_LOOKAHEAD } else { 0 };
            policy.lookahead = policy.lookahead.max(for_length).max(for_priority);
        }
        policy.ttl_ms = options.ttl_ms.map_or(policy.ttl_ms, |ms| ms.max(1));
        policy.has_dead_letters |= options.dead_letter_exchange.is_some();
    }

    /// The same holds for the attributes of an SQS queue.
    fn apply_sqs_attributes(
        &mut self,
        image: &MetadataImage,
        group: GroupSettings<'_>,
        definition: &Definition,
    ) {
        let (attributes, policy) = (&definition.attributes, &mut self.policy);
        let has_own_limit =
            policy.has_dead_letters || self.amqp.is_some() || group.is_set("share.delivery.count.limit");
        policy.delivery_limit = match &attributes.redrive {
            Some(redrive) if Definition::named(image, &redrive.queue).is_some() => redrive.max_receives,
            None if has_own_limit => policy.delivery_limit,
            _ => i16::MAX,
        };
        policy.ttl_ms = definition.retention().map_or(policy.ttl_ms, |seconds| i64::from(seconds) * 1000);
        if attributes.fifo.is_some() {
            (policy.orders_by_key, policy.batches_keys) = (true, true);
            policy.delay_ms = policy.delay_ms.max(i64::from(attributes.delay) * 1000);
            if !group.is_set("share.lookahead.records") {
                policy.lookahead = MAX_LOCKS;
            }
        }
        self.sqs = Some(SqsSettings {
            has_redrive: attributes.redrive.is_some(),
            has_retention: definition.retention().is_some(),
        });
    }

    /// Whether a record that has failed for this cause gets no dead letter, although others may.
    pub(super) fn drops(&self, cause: Cause) -> bool {
        cause == Cause::TimeToLive && self.sqs.is_some_and(|it| it.has_retention)
    }

    pub(super) fn length_limit(&self) -> Option<Length> {
        self.amqp.as_ref()?.options.max_length
    }

    /// The length above which the queue drops its oldest records.
    pub(super) fn max_ready(&self) -> Option<Length> {
        self.amqp.as_ref().map(|it| &it.options).filter(|it| !it.rejects_overflow)?.max_length
    }

    /// Whether losing a lock in a failover would do enough harm that the consumer should wait until it is stored.
    pub(super) fn waits_for_store(&self, terms: LockTerms) -> bool {
        terms.is_stored
            && (self.is_named
                || terms.duration_ms.is_some()
                || self.policy.orders_by_key
                || self.policy.lock_ms > LONG_LOCK_MS)
    }
}
