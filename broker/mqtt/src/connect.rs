//! Decodes CONNECT, the first packet of a connection.

use alluvium_formats::mqtt::Message;
use alluvium_service::operations::mqtt;
use bytes::{Buf, Bytes};

use crate::{
    packet::{MAX_QOS, Version, build_message, read_properties},
    properties::*,
    reason::{Code, Reason},
    wire,
};

const V3_LEVEL: u8 = 4;
const V5_LEVEL: u8 = 5;
/// The protocol level of 3.1.1 with the bit by which mosquitto marks a bridge. In MQTT 5, a bridge uses subscription
/// options instead.
const BRIDGE_LEVEL: u8 = 0x84;
/// The session expiry interval of a session that never expires.
const NO_EXPIRY: u32 = u32::MAX;

const CONNECT_PROPERTIES: &[u8] = &[
    SESSION_EXPIRY,
    AUTHENTICATION_METHOD,
    AUTHENTICATION_DATA,
    REQUEST_PROBLEMS,
    REQUEST_RESPONSE,
    RECEIVE_MAXIMUM,
    TOPIC_ALIAS_MAXIMUM,
    MAX_PACKET_SIZE,
];
const WILL_PROPERTIES: &[u8] =
    &[PAYLOAD_FORMAT, MESSAGE_EXPIRY, CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION, WILL_DELAY];

pub(crate) struct Connect {
    /// What the service needs to open the session.
    pub(crate) session: mqtt::Connect,
    /// 0 means that the client may stay silent for ever.
    pub(crate) keep_alive_seconds: u16,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Bytes>,
    pub(crate) properties: Properties,
}

/// Decodes the body of CONNECT. Also returns the version in which to respond, even if the packet is invalid.
pub(crate) fn decode(mut input: Bytes) -> (Version, Result<Connect, Reason>) {
    let protocol_name = wire::binary(&mut input).ok();
    let level = input.try_get_u8().ok();

    let version = match (protocol_name.as_deref(), level) {
        (Some(b"MQTT"), Some(V3_LEVEL | BRIDGE_LEVEL)) => Version::V3,
        (Some(b"MQTT"), Some(V5_LEVEL)) => Version::V5,
        // `MQIsdp` is the name in version 3.1.
        (Some(b"MQTT" | b"MQIsdp"), _) => {
            return (Version::V3, Err(Code::UnsupportedVersion.because("use MQTT 3.1.1 or 5")));
        }
        _ => return (Version::V3, Err(Code::Malformed.because("the protocol is not MQTT"))),
    };

    let is_bridge = level == Some(BRIDGE_LEVEL);
    (version, decode_after_level(version, is_bridge, &mut input))
}

fn decode_after_level(version: Version, is_bridge: bool, input: &mut Bytes) -> Result<Connect, Reason> {
    let flags = Flags::decode(input.try_get_u8()?);
    let keep_alive_seconds = input.try_get_u16()?;
    if !flags.are_valid(version) {
        return Err(Code::Malformed.because("the flags of CONNECT are invalid"));
    }

    let properties = read_properties(version, input, CONNECT_PROPERTIES)?;
    let client_id = wire::string(input)?;
    let will = if flags.has_will { Some(read_will(version, &flags, input)?) } else { None };
    let user = if flags.has_user { Some(wire::string(input)?) } else { None };
    let password = if flags.has_password { Some(wire::binary(input)?) } else { None };
    if !input.is_empty() {
        return Err(Code::Malformed.because("CONNECT has trailing bytes"));
    }

    // Version 3.1.1 has no expiry interval: a session is either clean, and ends with its connection, or never expires.
    let default_expiry = if version == Version::V3 && !flags.is_clean { NO_EXPIRY } else { 0 };
    let session = mqtt::Connect {
        client_id,
        is_clean: flags.is_clean,
        expiry: properties.number(SESSION_EXPIRY).unwrap_or(default_expiry),
        will,
        receive_maximum: properties.number(RECEIVE_MAXIMUM).unwrap_or(u16::MAX.into()) as usize,
        is_bridge,
    };
    Ok(Connect { session, keep_alive_seconds, user, password, properties })
}

/// Reads the will, the message to publish if the connection is lost. Returns it with its delay in seconds.
fn read_will(version: Version, flags: &Flags, input: &mut Bytes) -> Result<(Message, u32), Reason> {
    let properties = read_properties(version, input, WILL_PROPERTIES)?;
    let delay_seconds = properties.number(WILL_DELAY).unwrap_or(0);
    let topic_name = wire::string(input)?;
    let payload = wire::binary(input)?;
    let mut message = build_message(topic_name, payload, flags.will_qos, flags.will_retain, properties)?;

    // Slices would keep the whole packet alive for as long as the connection lasts.
    message.payload = Bytes::copy_from_slice(&message.payload);
    message.correlation = message.correlation.as_deref().map(Bytes::copy_from_slice);
    message.user_properties.shrink_to_fit();
    Ok((message, delay_seconds))
}

struct Flags {
    has_reserved_bit: bool,
    is_clean: bool,
    has_will: bool,
    will_qos: u8,
    will_retain: bool,
    has_password: bool,
    has_user: bool,
}

impl Flags {
    fn decode(byte: u8) -> Self {
        let is_set = |bit: u8| (byte >> bit) & 1 == 1;
        Self {
            has_reserved_bit: is_set(0),
            is_clean: is_set(1),
            has_will: is_set(2),
            will_qos: (byte >> 3) & 0b11,
            will_retain: is_set(5),
            has_password: is_set(6),
            has_user: is_set(7),
        }
    }

    fn are_valid(&self, version: Version) -> bool {
        let is_will_valid =
            if self.has_will { self.will_qos <= MAX_QOS } else { self.will_qos == 0 && !self.will_retain };
        // Only version 5 allows a password without a user name.
        let are_credentials_valid = version == Version::V5 || self.has_user || !self.has_password;

        !self.has_reserved_bit && is_will_valid && are_credentials_valid
    }
}
