//! How much a power cut can take from a topic with `write.caching`.

use log_store::config::{LogConfig, WRITE_CACHING};

use super::{
    loss::{Effect, Loss},
    summary::lines,
};
use crate::partitions::losses::{DEFAULT_FLUSH_MS, UNSET_FLUSH_MS};

/// How long an acknowledged record may stay unsynced.
pub(super) fn unsynced_ms(config: &LogConfig) -> u64 {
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
    lines(&[Loss::new(Effect::Unsynced { flush_ms }, Some(topic))]).pop()
}
