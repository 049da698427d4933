//! How much a power cut can take from a topic with `write.caching`.

use alluvium_formats::printable::digits;
use log_store::config::{LogConfig, WRITE_CACHING};

/// The `flush.ms` of a caching topic that neither sets nor inherits a limit.
pub const DEFAULT_FLUSH_MS: u64 = 100;
/// Kafka's default for `flush.ms`, which counts as unset.
pub const UNSET_FLUSH_MS: u64 = i64::MAX.cast_unsigned();

/// How long an acknowledged record may stay unsynced.
pub fn unsynced_ms(config: &LogConfig) -> u64 {
    if config.write_caching { cached_ms(config.flush_ms, config.flush_messages) } else { 0 }
}

fn cached_ms(flush_ms: Option<u64>, flush_messages: Option<u64>) -> u64 {
    match flush_ms {
        _ if flush_messages == Some(1) => 0,
        None | Some(UNSET_FLUSH_MS) => DEFAULT_FLUSH_MS,
        Some(flush_ms) => flush_ms,
    }
}

/// The preview's sentence for a new topic, unless it syncs before it acknowledges. `setting` looks up a value by name.
pub fn caching_note<'a>(topic: &str, setting: impl Fn(&str) -> Option<&'a str>) -> Option<String> {
    let is_caching = setting(WRITE_CACHING)?.trim().eq_ignore_ascii_case("true");
    let number = |name: &str| setting(name)?.trim().parse::<u64>().ok();
    let flush_ms = cached_ms(number("flush.ms"), number("flush.messages"));
    if !is_caching || flush_ms == 0 {
        return None;
    }
    Some(format!("{}.", risk(&format!("topic '{topic}'"), flush_ms)))
}

/// Says what a power cut can take. `subject` names the topic.
pub fn risk(subject: &str, flush_ms: u64) -> String {
    format!(
        "{subject}: acknowledges records before they are synced. If a majority of a partition's replicas loses power, \
         the records of about the last {} ms are lost",
        digits(flush_ms)
    )
}
