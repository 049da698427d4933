//! The memory that an image takes, and the limits on adding to it.

use super::{Attachment, Code, Config, Image, RegistryError, Version};
use crate::Source;

/// What each of these takes besides its text. The maps allocate for 16 entries at once, and may be half empty.
const SUBJECT_BYTES: usize = 900;
const VERSION_BYTES: usize = 1200;
const REFERENCE_BYTES: usize = 200;
const SETTING_BYTES: usize = 150;
const RETIRED_BYTES: usize = 160;
/// The subjects of one topic, which one ACL covers, may fill this fraction of the registry.
const TOPIC_SHARE: usize = 4;

/// The topic that a subject belongs to, for ACLs and limits.
pub fn topic_of(subject: &str) -> &str {
    subject.strip_suffix("-value").or(subject.strip_suffix("-key")).unwrap_or(subject)
}

pub(super) fn memory_of_version(
    subject: &str,
    source: &Source,
    attachments: [&Option<Attachment>; 2],
) -> usize {
    let attachments: usize = attachments.into_iter().flatten().map(|it| 24 + it.text().len()).sum();
    let references =
        source.references.iter().map(|it| REFERENCE_BYTES + it.name.len() + 2 * it.subject.len());
    VERSION_BYTES + subject.len() + source.text.len() + attachments + references.sum::<usize>()
}

/// A mode, or a config.
pub(super) fn memory_of_setting(subject: Option<&str>, config: Option<&Config>) -> usize {
    let fields = config.iter().flat_map(|it| &it.0).map(|(name, value)| name.len() + value.to_string().len());
    SETTING_BYTES + 2 * subject.map_or(0, str::len) + config.map_or(0, |_| 700) + fields.sum::<usize>()
}

impl Version {
    pub fn memory(&self) -> usize {
        memory_of_version(&self.subject, &self.entry.source, [&self.entry.metadata, &self.entry.rule_set])
    }
}

impl Image {
    /// The estimated memory, without parsed schemas.
    pub fn memory(&self) -> usize {
        self.bytes + SUBJECT_BYTES * self.counts().0 + RETIRED_BYTES * self.retired.len()
    }

    pub(super) fn require_room(&self, bytes: usize) -> Result<(), RegistryError> {
        if self.memory() + bytes <= self.limits.stored_bytes {
            return Ok(());
        }
        Err(full(format!(
            "the registry holds {} MiB, which is its limit for node.memory.bytes: delete versions permanently",
            self.limits.stored_bytes >> 20
        )))
    }

    pub(super) fn require_room_in_topic(&self, subject: &str, bytes: usize) -> Result<(), RegistryError> {
        let topic = topic_of(subject);
        let subjects = ["", "-key", "-value"].map(|suffix| format!("{topic}{suffix}"));
        let versions =
            subjects.iter().filter(|it| topic_of(it) == topic).flat_map(|it| self.versions(it, true));
        let limit = self.limits.stored_bytes / TOPIC_SHARE;
        if versions.map(Version::memory).sum::<usize>() + bytes <= limit {
            return Ok(());
        }
        Err(full(format!(
            "the subjects of the topic '{topic}' may hold {} KiB, which is 1/{TOPIC_SHARE} of the registry: delete versions permanently",
            limit >> 10
        )))
    }
}

fn full(message: String) -> RegistryError {
    RegistryError { code: Code::TOO_LARGE, message, lacks_memory: true }
}
