//! Encodes the packets that the broker sends.

use alluvium_service::operations::mqtt::Delivery;
use bytes::BufMut;

use crate::{
    header::{self, PublishFlags},
    input::MAX_PACKET_BYTES,
    packet::{Ack, Version},
    properties::*,
    reason::{Code, Reason},
    wire::{put_binary, put_varint},
};

/// The largest packet that MQTT can express.
const PROTOCOL_MAX_PACKET_BYTES: usize = (1 << 28) - 1;
/// A longer reason string is truncated.
const MAX_REASON_BYTES: usize = 500;

/// The packets for one client that have not been handed to its `Output`.
pub(crate) struct Replies {
    pub(crate) version: Version,
    pub(crate) bytes: Vec<u8>,
    /// The client's maximum packet size.
    pub(crate) max_packet_bytes: usize,
}

/// What a CONNACK tells a client that is accepted.
pub(crate) struct Connack<'a> {
    pub(crate) is_resumed: bool,
    /// Set if the broker has chosen the client ID.
    pub(crate) assigned_id: Option<&'a str>,
    /// The session expiry interval in seconds, if the broker has shortened it.
    pub(crate) expiry: Option<u32>,
    pub(crate) receive_maximum: u16,
}

impl Replies {
    pub(crate) fn new(version: Version) -> Self {
        Self { version, bytes: Vec::new(), max_packet_bytes: PROTOCOL_MAX_PACKET_BYTES }
    }

    /// Adds a CONNACK that accepts the client.
    pub(crate) fn accept(&mut self, connack: Connack<'_>) {
        let mut properties = vec![RECEIVE_MAXIMUM];
        properties.put_u16(connack.receive_maximum);
        put_u32_property(&mut properties, MAX_PACKET_SIZE, Some(MAX_PACKET_BYTES as u32));
        put_u32_property(&mut properties, SESSION_EXPIRY, connack.expiry);
        put_text_property(&mut properties, ASSIGNED_CLIENT_ID, connack.assigned_id);

        let flags_and_code = [u8::from(connack.is_resumed), Code::Success as u8];
        self.put(header::CONNACK, &[&flags_and_code], Some(&properties), &[]);
    }

    /// Adds a CONNACK that rejects the client, unless its version has no code for the reason.
    pub(crate) fn refuse(&mut self, reason: &Reason) {
        let code = match self.version {
            Version::V5 if reason.code == Code::Busy => Some(Code::Unavailable as u8),
            Version::V5 => Some(reason.code as u8),
            Version::V3 => v3_return_code(reason.code),
        };

        if let Some(code) = code {
            let flags = 0;
            self.put_with_reason(header::CONNACK, &[flags, code], &reason.text);
        }
    }

    /// Adds a DISCONNECT. In version 3.1.1, only clients send that packet.
    pub(crate) fn disconnect(&mut self, reason: &Reason) {
        if self.version == Version::V5 {
            self.put_with_reason(header::DISCONNECT, &[reason.code as u8], &reason.text);
        }
    }

    pub(crate) fn ack(&mut self, ack: Ack, packet_id: u16, code: Code) {
        let has_code = self.version == Version::V5 && code != Code::Success;
        let code = [code as u8];
        let tail: &[u8] = if has_code { &code } else { &[] };
        self.put(ack as u8, &[&packet_id.to_be_bytes()], None, tail);
    }

    /// Adds a SUBACK. Each result is a granted QoS, or why there is none.
    pub(crate) fn suback(&mut self, packet_id: u16, results: impl Iterator<Item = Result<u8, Code>>) {
        let code_of = |result: Result<u8, Code>| match result {
            Ok(qos) => qos,
            Err(code @ (Code::NotAuthorized | Code::InvalidFilter | Code::QuotaExceeded))
                if self.version == Version::V5 =>
            {
                code as u8
            }
            Err(_) => Code::Unspecified as u8,
        };

        let codes: Vec<u8> = results.map(code_of).collect();
        self.put(header::SUBACK, &[&packet_id.to_be_bytes()], Some(&[]), &codes);
    }

    /// Adds an UNSUBACK. `existed` says for each filter whether the client was subscribed to it.
    pub(crate) fn unsuback(&mut self, packet_id: u16, existed: Vec<bool>) {
        let code_of = |existed: bool| if existed { Code::Success } else { Code::NoSubscription };
        let codes: Vec<u8> = match self.version {
            Version::V3 => Vec::new(),
            Version::V5 => existed.into_iter().map(|existed| code_of(existed) as u8).collect(),
        };
        self.put(header::UNSUBACK, &[&packet_id.to_be_bytes()], Some(&[]), &codes);
    }

    pub(crate) fn pingresp(&mut self) {
        self.put(header::PINGRESP, &[], None, &[]);
    }

    /// Adds a PUBLISH. Returns false, and adds nothing, if it is larger than the client allows.
    pub(crate) fn publish(&mut self, delivery: &Delivery, packet_id: u16, is_duplicate: bool) -> bool {
        let message = &delivery.entry.message;
        let flags = PublishFlags { retain: delivery.retain, qos: delivery.qos, is_duplicate };
        let properties = if self.version == Version::V5 { publish_properties(delivery) } else { Vec::new() };

        let topic_name_length = (message.subject.len() as u16).to_be_bytes();
        let packet_id = packet_id.to_be_bytes();
        let packet_id: &[u8] = if delivery.qos > 0 { &packet_id } else { &[] };
        let head = [&topic_name_length[..], message.subject.as_bytes(), packet_id];

        self.put(flags.first_byte(), &head, Some(&properties), &message.payload)
    }

    /// Adds a packet with `text` as its reason string. Leaves that out if the packet would be too large with it.
    fn put_with_reason(&mut self, first_byte: u8, head: &[u8], text: &str) {
        let text = text[..text.floor_char_boundary(MAX_REASON_BYTES)].replace('\0', "");
        let mut properties = Vec::new();
        put_text_property(&mut properties, REASON_STRING, Some(&text));

        if !self.put(first_byte, &[head], Some(&properties), &[]) {
            self.put(first_byte, &[head], Some(&[]), &[]);
        }
    }

    /// Adds a packet whose body has the parts of `head`, then `properties`, then `tail`. Returns false, and adds nothing,
    /// if the packet is larger than the client allows.
    ///
    /// `properties` is `None` for a packet without that field. Version 3.1.1 never gets it.
    fn put(&mut self, first_byte: u8, head: &[&[u8]], properties: Option<&[u8]>, tail: &[u8]) -> bool {
        let properties = if self.version == Version::V5 { properties } else { None };
        let mut properties_length = Vec::new();
        if let Some(properties) = properties {
            put_varint(&mut properties_length, properties.len());
        }
        let body_parts =
            || head.iter().copied().chain([&properties_length[..], properties.unwrap_or_default(), tail]);

        let start = self.bytes.len();
        self.bytes.push(first_byte);
        put_varint(&mut self.bytes, body_parts().map(<[u8]>::len).sum());
        for part in body_parts() {
            self.bytes.put_slice(part);
        }

        let packet_bytes = self.bytes.len() - start;
        if packet_bytes > self.max_packet_bytes.min(PROTOCOL_MAX_PACKET_BYTES) {
            self.bytes.truncate(start);
            return false;
        }
        true
    }
}

/// The return code of a CONNACK in version 3.1.1. There is none for an invalid packet, which just closes the connection.
fn v3_return_code(code: Code) -> Option<u8> {
    const SERVER_UNAVAILABLE: u8 = 3;

    match code {
        Code::UnsupportedVersion => Some(1),
        Code::InvalidClientId => Some(2),
        Code::BadCredentials => Some(4),
        Code::NotAuthorized => Some(5),
        Code::Malformed | Code::ProtocolError | Code::InvalidTopicName | Code::TooLarge => None,
        _ => Some(SERVER_UNAVAILABLE),
    }
}

fn publish_properties(delivery: &Delivery) -> Vec<u8> {
    let message = &delivery.entry.message;
    let mut properties = Vec::new();

    if message.is_utf8 {
        properties.extend([PAYLOAD_FORMAT, 1]);
    }
    put_u32_property(&mut properties, MESSAGE_EXPIRY, delivery.expiry);
    put_text_property(&mut properties, CONTENT_TYPE, message.content_type.as_deref());
    put_text_property(&mut properties, RESPONSE_TOPIC, message.response_topic.as_deref());
    if let Some(correlation) = &message.correlation {
        properties.push(CORRELATION);
        put_binary(&mut properties, correlation);
    }

    for &subscription_id in &delivery.subscription_ids {
        properties.push(SUBSCRIPTION_ID);
        put_varint(&mut properties, subscription_id as usize);
    }
    for (name, value) in &message.user_properties {
        properties.push(USER);
        put_binary(&mut properties, name.as_bytes());
        put_binary(&mut properties, value.as_bytes());
    }
    properties
}

fn put_text_property(properties: &mut Vec<u8>, id: u8, text: Option<&str>) {
    if let Some(text) = text {
        properties.push(id);
        put_binary(properties, text.as_bytes());
    }
}

fn put_u32_property(properties: &mut Vec<u8>, id: u8, number: Option<u32>) {
    if let Some(number) = number {
        properties.push(id);
        properties.put_u32(number);
    }
}
