//! The topic settings that mark a topic as a mirror's copy. Only the broker sets them, and clients do not see them.

use super::setting::{SettingKind, TopicSetting};

pub const MIRROR_NAME: &str = "internal.mirror.name";
pub const MIRROR_SOURCE_ID: &str = "internal.mirror.source.id";
pub const MIRROR_SINCE: &str = "internal.mirror.since.ms";
pub const MIRROR_STATE: &str = "internal.mirror.state";
pub const RETURN_MIRROR: &str = "internal.mirror.return.name";
pub const RETURN_STATE: &str = "internal.mirror.return.state";

/// The topic settings of mirrors and of their returns.
pub const MIRROR_SETTINGS: &[TopicSetting] = &[
    TopicSetting::new(MIRROR_NAME, SettingKind::Text, "", "The mirror that writes the topic."),
    TopicSetting::new(MIRROR_SINCE, SettingKind::Text, "", "When the copy began."),
    TopicSetting::new(MIRROR_SOURCE_ID, SettingKind::Text, "", "The topic's ID in the mirror's source."),
    TopicSetting::new(
        MIRROR_STATE,
        SettingKind::OneOf(&["mirroring", "promoting", "stopping"]),
        "",
        "How far the topic is from accepting writes.",
    ),
    TopicSetting::new(RETURN_MIRROR, SettingKind::Text, "", "The mirror to whose source the topic returns."),
    TopicSetting::new(
        RETURN_STATE,
        SettingKind::OneOf(&["returning", "returned"]),
        "",
        "Whether the source has all of the topic's records.",
    ),
];

/// The state of a topic that rejects writes, because its clients go back to the source of a mirror.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReturnState {
    /// Its records are being copied, so none is removed.
    Returning,
    Returned,
}

impl ReturnState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Returning => "returning",
            Self::Returned => "returned",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        [Self::Returning, Self::Returned].into_iter().find(|state| state.name() == name)
    }
}

/// The state of a topic that only its mirror may write.
///
/// ```text
/// Mirroring <-> Promoting -> Stopping -> an ordinary topic
///     '------- failover --------^
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MirrorState {
    Mirroring,
    /// Copying goes on, but writers are told to retry.
    Promoting,
    /// Copying has ended, and the leaders clean up after the copied producers.
    Stopping,
}

impl MirrorState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Mirroring => "mirroring",
            Self::Promoting => "promoting",
            Self::Stopping => "stopping",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        [Self::Mirroring, Self::Promoting, Self::Stopping].into_iter().find(|state| state.name() == name)
    }

    pub fn is_copying(self) -> bool {
        self != Self::Stopping
    }
}
