//! Converts between a queue's AMQP arguments and its *policy*: the group settings that apply to queues of all
//! protocols.

use std::time::Duration;

use alluvium_config::group::AMQP_ARGUMENTS;
pub use alluvium_config::group::{has_effect, setting_of};
use alluvium_formats::amqp::table::Table;
use alluvium_service_core::configs::{
    group_settings::{self, DEAD_LETTER_EXCHANGE, DEAD_LETTERS, DELIVERY_LIMIT, LOOKAHEAD, TIME_TO_LIVE},
    queue_policy::{Declared, Protocol, UNLIMITED, Values},
};
use consumer_groups::share::queue::length::Length;
use log_store::config::SettingKind;
use replication::metadata::{Configs, features::OVERRIDES_DECLARATION};

use super::{
    arguments::{MAX_TTL_MS, QueueOptions},
    topology::Queue,
};

/// The name of the default exchange where an empty name means none.
pub(super) const DEFAULT_EXCHANGE: &str = "amq.default";
/// The lookahead is how many records a queue reads in advance. This is the default of one with priorities and a length
/// limit.
const PRIORITY_LOOKAHEAD: u64 = 100_000;
/// Without priorities, the lookahead follows the length limit within these bounds. That limit is exact only for the
/// records that the queue has read.
const LENGTH_LOOKAHEAD: std::ops::RangeInclusive<u64> = 2000..=20_000;

/// The delivery limit for a number of returns. `x-delivery-limit` does not count the first delivery.
fn attempts(returns: Option<i64>) -> String {
    returns.filter(|returns| *returns >= 0).map_or(UNLIMITED.into(), |returns| returns + 1).to_string()
}

/// The settings that valid arguments stand for.
pub(super) fn values(arguments: &Table) -> Values {
    let mut values = Values::new();
    for (argument, name) in AMQP_ARGUMENTS {
        let Some(value) = arguments.get(argument) else { continue };
        let text = match (name, value.as_str()) {
            (TIME_TO_LIVE, _) => value.as_integer().unwrap_or(0).max(1).to_string(),
            (DELIVERY_LIMIT, _) => attempts(value.as_integer()),
            (DEAD_LETTER_EXCHANGE, Some("")) => DEFAULT_EXCHANGE.to_owned(),
            ("amqp.dead.letter.strategy", text)
                if !matches!(text, Some("at-least-once" | "at-most-once")) =>
            {
                continue;
            }
            _ => value.to_string(),
        };
        values.push((name, text));
        if name == DEAD_LETTER_EXCHANGE {
            values.push((DEAD_LETTERS, String::new()));
        }
    }
    values
}

pub(super) fn declared(Queue { declaration, storage, options, .. }: &Queue) -> Declared {
    let mut defaults = vec![(DELIVERY_LIMIT, attempts(options.delivery_limit))];
    if let Some(Length { records, .. }) = options.max_length {
        let for_length = records.clamp(*LENGTH_LOOKAHEAD.start(), *LENGTH_LOOKAHEAD.end()) + 1;
        let lookahead = if options.max_priority > 0 { PRIORITY_LOOKAHEAD } else { for_length };
        defaults.push((LOOKAHEAD, lookahead.to_string()));
    }
    Declared {
        protocol: Protocol::Amqp,
        values: values(&declaration.arguments),
        defaults,
        is_adopted: storage.is_adopted,
    }
}

/// Whether a stored value has the type of its setting. Otherwise the argument or the default applies.
fn is_parsable(name: &str, text: &str) -> bool {
    match group_settings::find(name).map(|setting| setting.kind) {
        Ok(SettingKind::Int { .. } | SettingKind::Long { .. }) => text.parse::<i64>().is_ok(),
        Ok(SettingKind::Boolean) => text.parse::<bool>().is_ok(),
        Ok(SettingKind::OneOf(words)) => words.contains(&text),
        _ => true,
    }
}

/// The options that are in effect, given the settings of the queue's group. An argument takes precedence over a
/// setting, unless the group has `OVERRIDES_DECLARATION`.
pub(super) fn options(arguments: &Table, settings: Option<&Configs>) -> QueueOptions {
    let mut options = QueueOptions::parse(arguments).unwrap_or_default();
    let Some(settings) = settings else { return options };

    let unlimited = Length { records: u64::MAX, bytes: u64::MAX };
    let mut max = options.max_length.unwrap_or(unlimited);
    for (argument, name) in AMQP_ARGUMENTS {
        let applies = settings.contains_key(OVERRIDES_DECLARATION) || arguments.get(argument).is_none();
        let Some(text) = settings.get(name) else { continue };
        if !applies || !is_parsable(name, text) {
            continue;
        }

        let positive =
            text.parse().ok().filter(|number| *number > 0).map(|number: i64| number.min(MAX_TTL_MS));
        let non_empty = (!text.is_empty()).then(|| text.clone());
        match argument {
            "x-message-ttl" => options.ttl_ms = positive,
            "x-delivery-limit" => {
                options.delivery_limit =
                    positive.filter(|attempts| *attempts < UNLIMITED.into()).map(|attempts| attempts - 1)
            }
            "x-max-length" => max.records = text.parse().unwrap_or(u64::MAX),
            "x-max-length-bytes" => max.bytes = text.parse().unwrap_or(u64::MAX),
            "x-overflow" => options.rejects_overflow = text == "reject-publish",
            "x-dead-letter-exchange" if text == DEFAULT_EXCHANGE => {
                options.dead_letter_exchange = Some(String::new())
            }
            "x-dead-letter-exchange" => options.dead_letter_exchange = non_empty,
            "x-dead-letter-routing-key" => options.dead_letter_key = non_empty,
            "x-dead-letter-strategy" => options.keeps_dead_letters = text == "at-least-once",
            "x-expires" => options.expires_ms = positive,
            "x-consumer-timeout" => {
                options.consumer_timeout = positive.map(|ms| Duration::from_millis(ms.unsigned_abs()))
            }
            "x-max-priority" => options.max_priority = text.parse().unwrap_or(options.max_priority),
            _ => options.has_single_active_consumer = text == "true",
        }
    }

    QueueOptions { max_length: (max != unlimited).then_some(max), ..options }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unparsable_setting_leaves_the_argument_in_effect() {
        let mut arguments = Table::default();
        arguments.set("x-overflow", "reject-publish");

        for (stored, rejects) in [("drop-head", false), ("drop-tail", true)] {
            let settings = [("amqp.overflow", stored), (OVERRIDES_DECLARATION, "true")];
            let settings = Configs::from(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
            assert_eq!(options(&arguments, Some(&settings)).rejects_overflow, rejects, "{stored}");
        }
    }
}
