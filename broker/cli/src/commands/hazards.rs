//! Tells which changes of a setting can delete records, judging by its name and values alone. To count the records,
//! `preview` asks the broker.

use alluvium_config::group::{DEAD_LETTER_EXCHANGE, DEAD_LETTERS};
use log_store::config::REMOTE_STORAGE;

pub(crate) const PROTECTION: &str = "deletion.protection";
pub(crate) const AWAITED_GROUPS: &str = "retention.wait.for.groups";
pub(crate) const DELIVERY_LIMIT: &str = "share.delivery.count.limit";
pub(crate) const TIME_TO_LIVE: &str = "share.record.ttl.ms";
// These two are attributes of an SQS queue.
pub(crate) const REDRIVE: &str = "RedrivePolicy";
pub(crate) const SQS_RETENTION: &str = "MessageRetentionPeriod";

/// Which change of a setting can delete records.
enum Hazard {
    /// The limit is lowered. A value below `min_limit`, such as -1, means no limit.
    Lower {
        min_limit: i64,
    },
    /// A comma-separated list gains an item.
    AddedItem,
    RemovedItem,
    Becomes(&'static str),
    /// Any change of the value.
    Replaced,
    /// No change deletes records by itself, but the setting helps decide which are kept.
    Indirect,
}

/// Whether a setting of a topic or group decides which records are kept.
pub(crate) fn guards_records(name: &str) -> bool {
    hazard(name).is_some()
}

/// Whether changing a setting to `after` can delete records. `before` is the value in effect, if that is known.
pub(crate) fn can_delete_records(name: &str, before: Option<&str>, after: &str) -> bool {
    let before = before.unwrap_or_default();
    if before == after {
        return false;
    }

    match hazard(name) {
        Some(Hazard::Lower { min_limit }) => limit_of(after, min_limit) < limit_of(before, min_limit),
        Some(Hazard::AddedItem) => has_item_missing_from(after, before),
        Some(Hazard::RemovedItem) => has_item_missing_from(before, after),
        Some(Hazard::Becomes(value)) => after == value,
        Some(Hazard::Replaced) => true,
        Some(Hazard::Indirect) | None => false,
    }
}

fn hazard(name: &str) -> Option<Hazard> {
    Some(match name {
        "retention.ms" | "retention.bytes" | "delete.retention.ms" | "min.compaction.lag.ms" => {
            Hazard::Lower { min_limit: 0 }
        }
        "amqp.max.length" | "amqp.max.length.bytes" | "amqp.expires.ms" => Hazard::Lower { min_limit: 0 },
        TIME_TO_LIVE | DELIVERY_LIMIT | SQS_RETENTION | "log.disk.target.percent" => {
            Hazard::Lower { min_limit: 1 }
        }
        "log.disk.target.min.age.ms" => Hazard::Lower { min_limit: 0 },
        "cleanup.policy" => Hazard::AddedItem,
        AWAITED_GROUPS => Hazard::RemovedItem,
        "disk.target.enable" => Hazard::Becomes("true"),
        PROTECTION | REMOTE_STORAGE | "errors.deadletterqueue.copy.record.enable" => Hazard::Becomes("false"),
        "amqp.overflow" => Hazard::Becomes("drop-head"),
        "amqp.dead.letter.strategy" => Hazard::Becomes("at-most-once"),
        DEAD_LETTERS => Hazard::Becomes(""),
        DEAD_LETTER_EXCHANGE | "amqp.dead.letter.routing.key" => Hazard::Replaced,
        REDRIVE
        | "errors.deadletterqueue.group.enable"
        | "jobs.enable"
        | "key.index.enable"
        | "share.auto.offset.reset" => Hazard::Indirect,
        _ => return None,
    })
}

/// The limit that a value sets, or `i64::MAX` for none.
fn limit_of(value: &str, min_limit: i64) -> i64 {
    value.parse().ok().filter(|limit| *limit >= min_limit).unwrap_or(i64::MAX)
}

/// Whether `list` has an item that `other` lacks. Both are comma-separated.
fn has_item_missing_from(list: &str, other: &str) -> bool {
    let is_known = |item: &str| other.split(',').any(|known| known.trim() == item);
    list.split(',').map(str::trim).any(|item| !item.is_empty() && !is_known(item))
}
