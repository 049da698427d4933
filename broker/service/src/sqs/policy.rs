//! Converts between a queue's attributes and the settings of its policy.

use replication::metadata::MetadataImage;

use super::definition::{Attributes, Definition, Redrive};
use crate::{
    configs::{
        dead_letter_route::DeadLetterRoute,
        group_settings::{DEAD_LETTERS, DELAY, DELIVERY_LIMIT, LOCK, LOOKAHEAD, ORDER, TIME_TO_LIVE},
        queue_policy::{Declared, QueuePolicy, UNLIMITED, Values},
    },
    queues::settings::MAX_LOCKS,
};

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

/// On a topic that existed before, an attribute that has its default value declares nothing.
pub(super) fn values(definition: &Definition) -> Values {
    let Attributes { redrive, visibility_timeout, delay, fifo, .. } = &definition.attributes;
    let has_timeout =
        !definition.is_adopted || *visibility_timeout != Attributes::default().visibility_timeout;
    let all = [
        (LOCK, has_timeout.then(|| ms(*visibility_timeout))),
        (DELAY, (*delay > 0).then(|| ms(*delay))),
        (TIME_TO_LIVE, definition.retention().map(ms)),
        (ORDER, fifo.map(|_| "key".to_owned())),
        (DEAD_LETTERS, redrive.as_ref().map(|it| it.queue.clone())),
        (DELIVERY_LIMIT, redrive.as_ref().map(|it| it.max_receives.to_string())),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

pub(super) fn declared(image: &MetadataImage, queue: &str) -> Option<Declared> {
    let definition = Definition::named(image, queue)?;
    let has_dead_letters =
        image.group_configs.get(queue).and_then(|it| it.get(DEAD_LETTERS)).is_some_and(|it| !it.is_empty());
    let mut defaults =
        Values::from_iter((!has_dead_letters).then(|| (DELIVERY_LIMIT, UNLIMITED.to_string())));
    // The queue looks this far for a message group that is not blocked.
    defaults.extend(definition.attributes.fifo.map(|_| (LOOKAHEAD, MAX_LOCKS.to_string())));
    Some(Declared {
        protocol: "sqs",
        values: values(&definition),
        defaults,
        is_adopted: definition.is_adopted,
    })
}

pub(super) fn dead_letter_route(queue: &str, definition: &Definition) -> Option<DeadLetterRoute> {
    let route = DeadLetterRoute::to_topic(queue, Some(queue), &definition.attributes.redrive.as_ref()?.queue);
    Some(DeadLetterRoute { authors: Vec::from_iter(definition.author.clone()), ..route })
}

/// The attributes that are in effect, rounded up to seconds.
pub(super) fn attributes(declared: &Definition, policy: &QueuePolicy<'_>) -> Attributes {
    let seconds = |name| u32::try_from(policy.number::<u64>(name).div_ceil(1000)).unwrap_or(u32::MAX);
    let redrive = declared.attributes.redrive.clone().filter(|it| it.queue == policy.text(DEAD_LETTERS));
    Attributes {
        redrive: redrive.map(|it| Redrive { max_receives: policy.number(DELIVERY_LIMIT), ..it }),
        visibility_timeout: seconds(LOCK),
        delay: seconds(DELAY),
        retention: Some(seconds(TIME_TO_LIVE)).filter(|it| *it > 0),
        ..declared.attributes.clone()
    }
}
