//! What a feature can change about the queues that it owns.

use replication::metadata::MetadataImage;

use super::{driver::Driver, settings::Settings};
use crate::{broker::Broker, configs::group_settings::GroupSettings, partitions::Topic};

/// A share group's use of one topic.
#[derive(Clone, Copy)]
pub(crate) struct QueueName<'a> {
    pub(crate) group: &'a str,
    pub(crate) topic: &'a str,
}

impl<'a> QueueName<'a> {
    /// The name, if the group and the topic share it.
    pub(crate) fn shared(self) -> Option<&'a str> {
        (self.group == self.topic).then_some(self.topic)
    }
}

/// Each owner is asked about every queue, and a queue may have several.
pub(crate) trait QueueOwner: Sync {
    /// Overrides the settings that follow from those of the group. Runs again after each change of the metadata.
    fn configure(
        &self,
        broker: &Broker,
        image: &MetadataImage,
        queue: QueueName<'_>,
        group: GroupSettings<'_>,
        settings: &mut Settings,
    );

    /// Whether the topic's named queue has work without a consumer. `round` counts the checks, which are two seconds apart.
    fn has_work(&self, _: &Broker, _: &MetadataImage, _: &Topic, _round: u64) -> bool {
        false
    }

    /// Called once when a queue is loaded.
    fn driver(&self, _: &Settings) -> Option<Box<dyn Driver>> {
        None
    }
}

pub(super) fn owners(broker: &Broker) -> impl Iterator<Item = &'static dyn QueueOwner> {
    broker.extensions().iter().copied()
}
