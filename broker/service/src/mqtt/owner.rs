//! The share group of a shared subscription. It has the subscription's name, `$share/GROUP/FILTER`.

use alluvium_formats::mqtt::{matches, shared_filter, subject_of};
use replication::metadata::MetadataImage;

use super::logs::Log;
use crate::{
    broker::Broker,
    configs::group_settings::{GroupSettings, Reset},
    queues::{
        owner::{QueueName, QueueOwner},
        settings::{KeyFilter, Settings},
    },
};

pub(super) struct SharedSubscriptions;

impl QueueOwner for SharedSubscriptions {
    fn configure(
        &self,
        broker: &Broker,
        _: &MetadataImage,
        queue: QueueName<'_>,
        group: GroupSettings<'_>,
        settings: &mut Settings,
    ) {
        let Some(filter) = shared_filter(queue.group).filter(|_| queue.topic == Log::Messages.name(broker))
        else {
            return;
        };
        settings.key_filter = Some(KeyFilter {
            pattern: filter.to_owned(),
            matches: |filter, key| subject_of(key).is_some_and(|it| matches(filter, it)),
        });
        if !settings.has_delivery_limit {
            settings.policy.delivery_limit = i16::MAX;
        }
        settings.default_reset = Some(Reset::Latest);
        settings.allow_many_locks(group);
    }
}
