//! Estimates the memory of the registry's state (its `Image`), and limits what may be added to it.

use super::{Attachment, Code, Config, Image, RegistryError, Version};
use crate::Source;

/// The memory of each of these, besides its text. The maps allocate for 16 entries at once, and may be half empty.
const SUBJECT_BYTES: usize = 900;
const VERSION_BYTES: usize = 1200;
const ATTACHMENT_BYTES: usize = 24;
const REFERENCE_BYTES: usize = 200;
const SETTING_BYTES: usize = 150;
const CONFIG_FIELDS_BYTES: usize = 700;
/// An ID whose schema was deleted permanently.
const RETIRED_ID_BYTES: usize = 160;

/// The subjects of one topic, which one ACL covers, may fill one part in this many of the registry.
const TOPIC_SHARE: usize = 4;

#[derive(Clone, Copy, Debug)]
pub struct MemoryLimits {
    /// The memory of all versions. It limits registrations, but not what is loaded from the topic.
    pub stored_bytes: usize,
    /// The memory of the parsed schemas in the cache.
    pub cached_bytes: usize,
}

impl Default for MemoryLimits {
    fn default() -> Self {
        Self { stored_bytes: 256 << 20, cached_bytes: 64 << 20 }
    }
}

/// The topic that a subject belongs to, for ACLs and limits.
pub fn topic_of(subject: &str) -> &str {
    subject.strip_suffix("-value").or(subject.strip_suffix("-key")).unwrap_or(subject)
}

impl Version {
    pub fn memory(&self) -> usize {
        memory_of_version(&self.subject, &self.entry.source, [&self.entry.metadata, &self.entry.rule_set])
    }
}

impl Image {
    /// The estimated memory, without parsed schemas.
    pub fn memory(&self) -> usize {
        let (subjects, _) = self.counts();
        self.content_bytes + SUBJECT_BYTES * subjects + RETIRED_ID_BYTES * self.retired_ids.len()
    }

    /// Fails if `bytes` more would take the registry over its limit.
    pub(super) fn require_room(&self, bytes: usize) -> Result<(), RegistryError> {
        if self.memory() + bytes <= self.limits.stored_bytes {
            return Ok(());
        }

        Err(out_of_memory(format!(
            "the registry holds {} MiB, which is its limit for node.memory.bytes: delete versions permanently",
            self.limits.stored_bytes >> 20
        )))
    }

    /// Fails if `bytes` more would take the topic of `subject` over its share.
    pub(super) fn require_room_in_topic(&self, subject: &str, bytes: usize) -> Result<(), RegistryError> {
        let topic = topic_of(subject);
        let mut used_bytes = 0_usize;
        for suffix in ["", "-key", "-value"] {
            // If the topic's own name ends in `-key` or `-value`, the subject of that name belongs to another topic.
            let sibling = format!("{topic}{suffix}");
            if topic_of(&sibling) == topic {
                used_bytes += self.versions(&sibling, true).map(Version::memory).sum::<usize>();
            }
        }

        let limit = self.limits.stored_bytes / TOPIC_SHARE;
        if used_bytes + bytes <= limit {
            return Ok(());
        }

        Err(out_of_memory(format!(
            "the subjects of the topic '{topic}' may hold {} KiB, which is 1/{TOPIC_SHARE} of the registry: delete versions permanently",
            limit >> 10
        )))
    }
}

pub(super) fn memory_of_version(
    subject: &str,
    source: &Source,
    attachments: [&Option<Attachment>; 2],
) -> usize {
    let mut bytes = VERSION_BYTES + subject.len() + source.text.len();
    for attachment in attachments.into_iter().flatten() {
        bytes += ATTACHMENT_BYTES + attachment.text().len();
    }
    for reference in &source.references {
        bytes += REFERENCE_BYTES + reference.name.len() + 2 * reference.subject.len();
    }
    bytes
}

pub(super) fn memory_of_config(subject: Option<&str>, config: &Config) -> usize {
    let text_bytes: usize = config.0.iter().map(|(name, value)| name.len() + value.to_string().len()).sum();
    memory_of_setting(subject) + CONFIG_FIELDS_BYTES + text_bytes
}

/// The memory of a mode, or of a config without its fields.
pub(super) fn memory_of_setting(subject: Option<&str>) -> usize {
    SETTING_BYTES + 2 * subject.map_or(0, str::len)
}

fn out_of_memory(message: String) -> RegistryError {
    RegistryError { code: Code::TOO_LARGE, message, lacks_memory: true }
}
