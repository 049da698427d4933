//! The settings that MQTT reads while it serves clients.

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mqtt {
    /// `mqtt.topic`.
    pub topic: String,
    /// The name of the topic for retained messages, which follows from `topic`.
    pub retained_topic: String,
    /// `mqtt.max.session.expiry.seconds`.
    pub max_session_expiry: u32,
    /// `mqtt.max.state.bytes`.
    pub max_state_bytes: usize,
    /// `mqtt.max.subscriptions`.
    pub max_subscriptions: usize,
}

pub(super) fn retained_topic(topic: &str) -> String {
    format!("{topic}.retained")
}
