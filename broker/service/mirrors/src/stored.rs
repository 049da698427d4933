//! The metadata entries of mirrors. Each value is JSON, so that a later version can add fields.
//!
//! ```text
//!  mirror/NAME              `StoredMirror`
//!  stopped/NAME/TOPIC       `StoppedTopic`, until the mirror is deleted
//!  group/NAME/GROUP         `GroupNote`, likewise
//!  start/NAME/TOPIC         `start::TopicStart`, likewise
//!  origin/ID                `reverse::origin::Origin`, from the mirror's deletion until the topic's
//!  adoption/TOPIC           `reverse::Adoption`, while a reversed mirror holds the topic
//!  topic/ID                 `StoredTopic`, while the topic is mirrored
//!  partition/ID/INDEX       `StoredPartition`, likewise
//!  return/NAME/ID           `ReturnProducer`, from the first block until the mirror is deleted
//! ```
//! NAME is the mirror's, and ID is the topic's in this cluster. A topic is *stopped* once it is promoted or failed over.
//! The module `copied` has the entries that mark copied ACLs and queue definitions.

use std::collections::BTreeMap;

use bytes::Bytes;
use replication::metadata::MetadataImage;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use uuid::Uuid;

pub(super) const MIRRORS: &str = "mirror/";
pub(super) const TOPICS: &str = "topic/";
pub(super) const PARTITIONS: &str = "partition/";

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredMirror {
    pub(super) settings: BTreeMap<String, String>,
    pub(super) source_cluster_id: String,
    pub(super) created_ms: i64,
    pub(super) is_paused: bool,
    /// Whether the whole mirror has been promoted or failed over, so that it adds no more topics.
    pub(super) is_closed: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredTopic {
    /// A time at which every partition had all of the source's records. It is not the latest such time.
    pub(super) caught_up_ms: Option<i64>,
    /// The deadline of the last promotion. The topics that share it stop together.
    pub(super) promotion_ms: i64,
    /// Whether that promotion is one of the whole mirror.
    pub(super) closes_mirror: bool,
    /// Why it timed out.
    pub(super) note: Option<String>,
    /// `None` until this version has read the source's settings.
    pub(super) safeguards: Option<Safeguards>,
}

/// The settings at the source that keep a topic's retention from deleting too much, or give it a role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Safeguards {
    /// `retention.wait.for.groups`, and a job topic's own group.
    pub(super) awaited_groups: Vec<String>,
    pub(super) is_protected: bool,
    pub(super) has_jobs: bool,
    /// Whether it is the topic of the source's own schema registry.
    pub(super) has_schemas: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoredPartition {
    /// The offsets that the source deleted before they were copied, and the end of the last such range.
    pub(super) missed: i64,
    pub(super) missed_until: i64,
    pub(super) divergence: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StoppedTopic {
    pub(super) id: Uuid,
    pub(super) source_id: Uuid,
    /// Where the copy of each partition ends.
    pub(super) ends: Vec<i64>,
    pub(super) missed: i64,
    /// False if an older version has stopped the topic.
    pub(super) has_safeguards: bool,
    /// When it became writable; 0 if an older version has stopped it.
    pub(super) stopped_ms: i64,
}

/// Why a partition can never be copied again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Divergence {
    RecordDiffers { offset: i64 },
    RecordIsMissing { offset: i64 },
    SourceIsShorter { end: i64 },
    Recreated,
}

impl Divergence {
    pub(super) fn reason(self) -> String {
        let cause = match self {
            Self::RecordDiffers { offset } => {
                format!("the source's record at offset {offset} differs from the copy")
            }
            Self::RecordIsMissing { offset } => {
                format!("the copied record at offset {offset} is missing at the source")
            }
            Self::SourceIsShorter { end } => {
                format!("the source has lost records: the copy ends at {end}, and its log earlier")
            }
            Self::Recreated => "the source's topic was deleted and recreated".to_owned(),
        };
        format!("{cause}. Fail the topic over, or delete it to copy it again")
    }
}

pub(super) fn mirror_key(name: &str) -> String {
    format!("{MIRRORS}{name}")
}

pub(super) fn stopped_key(mirror: &str, topic: &str) -> String {
    format!("stopped/{mirror}/{topic}")
}

pub(super) fn topic_key(id: Uuid) -> String {
    format!("{TOPICS}{id}")
}

/// The start of the keys of a topic's partitions.
pub(super) fn partitions_key(id: Uuid) -> String {
    format!("{PARTITIONS}{id}/")
}

pub(super) fn entry(key: String, value: &impl Serialize) -> (String, Bytes) {
    (key, serde_json::to_vec(value).expect("these types can be encoded").into())
}

pub(super) fn decode<T: DeserializeOwned + Default>(value: Option<&Bytes>) -> T {
    value.and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
}

/// An entry as the bucket stores it. A mirror has no secrets there, and is paused, so that a restore drill does not read
/// from its source.
pub fn redact_mirror(key: &str, value: &Bytes) -> Option<Bytes> {
    if !key.starts_with(MIRRORS) {
        return Some(value.clone());
    }
    let mut mirror: StoredMirror = serde_json::from_slice(value).ok()?;
    super::settings::remove_secrets(&mut mirror.settings);
    mirror.is_paused = true;
    serde_json::to_vec(&mirror).ok().map(Bytes::from)
}

/// The entries whose keys start with `prefix`, with the rest of each key.
pub(super) fn under<'a>(
    image: &'a MetadataImage,
    prefix: &'a str,
) -> impl Iterator<Item = (&'a str, &'a Bytes)> {
    image
        .mirrors
        .range(prefix.to_owned()..)
        .map_while(move |(key, value)| Some((key.strip_prefix(prefix)?, value)))
}
