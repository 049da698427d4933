//! Converts between a queue's SQS attributes and its *policy*: the group settings that apply to queues of all
//! protocols.

use std::time::Duration;

use alluvium_service_core::configs::{
    dead_letter_route::DeadLetterRoute,
    group_settings::{DEAD_LETTERS, DELAY, DELIVERY_LIMIT, LOCK, LOOKAHEAD, ORDER, TIME_TO_LIVE},
    queue_policy::{Declared, Protocol, ResolvedPolicy, UNLIMITED, Values},
};
use alluvium_service_queues::queues::settings::MAX_LOCKS;
use replication::metadata::MetadataImage;

use super::definition::{Attributes, Definition, Redrive};

/// The settings that an attribute stands for.
pub(super) fn settings_of(attribute: &str) -> &'static [&'static str] {
    match attribute {
        "VisibilityTimeout" => &[LOCK],
        "DelaySeconds" => &[DELAY],
        "MessageRetentionPeriod" => &[TIME_TO_LIVE],
        "RedrivePolicy" => &[DEAD_LETTERS, DELIVERY_LIMIT],
        _ => &[],
    }
}

fn ms(seconds: u32) -> String {
    (u64::from(seconds) * 1000).to_string()
}

/// The settings that a queue's attributes declare. On an adopted topic, which existed before the queue, an attribute
/// that has its default value declares nothing.
pub(super) fn values(definition: &Definition) -> Values {
    let Attributes { redrive, visibility_timeout, delay, fifo, .. } = &definition.attributes;
    let has_timeout =
        !definition.is_adopted || *visibility_timeout != Attributes::default().visibility_timeout;
    let all = [
        (LOCK, has_timeout.then(|| ms(*visibility_timeout))),
        (DELAY, (*delay > 0).then(|| ms(*delay))),
        (TIME_TO_LIVE, definition.attributes.retention.map(ms)),
        (ORDER, fifo.map(|_| "key".to_owned())),
        (DEAD_LETTERS, redrive.as_ref().map(|redrive| redrive.queue.clone())),
        (DELIVERY_LIMIT, redrive.as_ref().map(|redrive| redrive.max_receives.to_string())),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

pub(super) fn declared(image: &MetadataImage, queue: &str) -> Option<Declared> {
    let definition = Definition::named(image, queue)?;
    let dead_letter_topic = image.group_configs.get(queue).and_then(|settings| settings.get(DEAD_LETTERS));

    let mut defaults = Values::new();
    if dead_letter_topic.is_none_or(|topic| topic.is_empty()) {
        defaults.push((DELIVERY_LIMIT, UNLIMITED.to_string()));
    }
    if definition.attributes.fifo.is_some() {
        // The queue looks this far for a message group that is not blocked.
        defaults.push((LOOKAHEAD, MAX_LOCKS.to_string()));
    }

    Some(Declared {
        protocol: Protocol::Sqs,
        values: values(&definition),
        defaults,
        is_adopted: definition.is_adopted,
    })
}

pub(super) fn dead_letter_route(queue: &str, definition: &Definition) -> Option<DeadLetterRoute> {
    let route = DeadLetterRoute::to_topic(queue, Some(queue), &definition.attributes.redrive.as_ref()?.queue);
    Some(DeadLetterRoute { authors: definition.author.iter().cloned().collect(), ..route })
}

/// The attributes that are in effect, rounded up to seconds.
pub(super) fn attributes(declared: &Definition, policy: &ResolvedPolicy<'_>) -> Attributes {
    let seconds = |duration: Duration| u32::try_from(duration.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
    let redrive = declared.attributes.redrive.clone();
    let redrive = redrive.filter(|redrive| policy.dead_letter_topic == Some(&redrive.queue));
    Attributes {
        redrive: redrive.map(|redrive| Redrive { max_receives: policy.delivery_limit, ..redrive }),
        visibility_timeout: seconds(policy.lock),
        delay: policy.delay.map_or(0, seconds),
        retention: policy.time_to_live.map(seconds),
        ..declared.attributes.clone()
    }
}
