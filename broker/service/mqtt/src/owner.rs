//! The share group of a shared subscription. It has the subscription's name, `$share/GROUP/FILTER`.

use alluvium_formats::mqtt::{matches, shared_filter, subject_of};
use alluvium_service_core::{
    broker::Broker,
    caller::Caller,
    configs::{
        group_settings::{DELIVERY_LIMIT, ISOLATION, Reset},
        queue_policy::QueuePolicy,
    },
};
use alluvium_service_queues::queues::{
    description::QueueDescription,
    owner::{QueueName, QueueOwner},
    settings::{KeyFilter, MAX_LOCKS, Settings},
};
use replication::{Isolation, metadata::MetadataImage};

use super::logs::Log;

pub(super) struct SharedSubscriptions;

impl QueueOwner for SharedSubscriptions {
    fn configure(
        &self,
        broker: &Broker,
        _: &MetadataImage,
        queue: QueueName<'_>,
        policy: &QueuePolicy<'_>,
        settings: &mut Settings,
    ) {
        let Some(filter) = shared_filter(queue.group) else { return };
        if queue.topic != Log::Messages.name(broker) {
            return;
        }

        settings.key_filter = Some(KeyFilter {
            pattern: filter.to_owned(),
            matches: |filter, key| subject_of(key).is_some_and(|subject| matches(filter, subject)),
        });
        if !policy.group.is_set(DELIVERY_LIMIT) {
            settings.policy.delivery_limit = i16::MAX;
        }
        if !policy.group.is_set(ISOLATION) {
            settings.isolation = Isolation::ReadCommitted;
            settings.policy.reads_committed = true;
        }
        settings.default_reset = Some(Reset::Latest);
        if !policy.group.is_set("share.partition.max.record.locks") {
            settings.policy.max_locks = MAX_LOCKS;
        }
    }

    fn describe(&self, _: &Caller, description: &mut QueueDescription) {
        if shared_filter(&description.name).is_some() {
            let warning = "While paused, the subscription is still deleted with its messages when its last session ends.";
            description.pause_warnings.push(warning.to_owned());
        }
    }
}
