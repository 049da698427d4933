//! The topics that a mirror leaves out by default, because they would block a promotion, which waits until the source
//! has no more writes. The internal topics of a source's provider are written all the time, and those of temporary AMQP
//! queues disappear.

use alluvium_config::{mirror::PROVIDER_PREFIXES, topic_names};
use alluvium_service_amqp as amqp;
use alluvium_service_core::broker::Broker;

use super::{copying::requests::Survey, settings::Settings, view::Mirror};

/// DescribeConfigs returns this for the topic of a temporary queue, if the request names it.
pub(crate) const TEMPORARY_SETTING: &str = "internal.mirror.temporary";

/// Whether the topic ends with an exclusive, server-named or auto-delete queue.
pub(crate) fn is_temporary(broker: &Broker, topic: &str) -> bool {
    let topology = amqp::known_topology(broker);
    let Some(queue) = topology.by_topic.get(topic) else { return false };
    let is_lasting = amqp::portable::lasting_queue(&topology, topic).is_some();
    !queue.storage.is_adopted && (!is_lasting || queue.declaration.is_auto_delete)
}

/// Whether the topic is a provider's internal one that the mirror's settings do not name.
pub(super) fn is_left_out(settings: &Settings, topic: &str) -> bool {
    PROVIDER_PREFIXES.iter().any(|prefix| topic.starts_with(prefix))
        && !settings.topics.names_explicitly(topic)
}

/// Removes the provider's internal topics from the survey of a new mirror, and names them in a warning.
pub(super) fn leave_out(settings: &Settings, survey: &mut Survey) {
    let names = survey.topics.iter().map(|topic| topic.name.as_str());
    let names = names.filter(|name| is_left_out(settings, name) && !topic_names::is_listed_as_internal(name));
    let names: Vec<_> = names.collect();
    if !names.is_empty() {
        survey.warnings.push(format!(
            "topics that begin with '__' or '_confluent' are copied only if --topics names them, so these are left out: {}",
            names.join(", ")
        ));
    }
    survey.topics.retain(|topic| !is_left_out(settings, &topic.name));
}

impl Mirror {
    /// Whether `topics.exclude` or the default excludes a topic. Its copy may have begun before that.
    pub fn excludes(&self, topic: &str) -> bool {
        let Ok(settings) = &self.settings else { return false };
        settings.topics.excludes(topic) || is_left_out(settings, topic)
    }
}
