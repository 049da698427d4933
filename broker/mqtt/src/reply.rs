//! Encodes the packets that the broker sends.

use alluvium_service::operations::mqtt::Delivery;
use bytes::BufMut;

use crate::{
    input::MAX_PACKET_BYTES,
    packet::{Ack, Version},
    properties::*,
    reason::{Code, Reason},
};

/// The largest packet that MQTT can express.
const PROTOCOL_LIMIT: usize = (1 << 28) - 1;

/// The packets for one client that have not been handed to its socket.
pub(crate) struct Replies {
    pub(crate) version: Version,
    pub(crate) bytes: Vec<u8>,
    /// The client's maximum packet size.
    pub(crate) max_bytes: usize,
}

/// What a CONNACK tells a client that is accepted.
pub(crate) struct Welcome<'a> {
    pub(crate) is_resumed: bool,
    pub(crate) assigned_id: Option<&'a str>,
    /// Set if the broker has shortened it.
    pub(crate) expiry: Option<u32>,
    pub(crate) receive_maximum: u16,
}

fn put_text(properties: &mut Vec<u8>, id: u8, bytes: Option<&[u8]>) {
    if let Some(bytes) = bytes {
        properties.push(id);
        put_binary(properties, bytes);
    }
}

fn put_number(properties: &mut Vec<u8>, id: u8, number: Option<u32>) {
    if let Some(number) = number {
        properties.push(id);
        properties.put_u32(number);
    }
}

impl Replies {
    pub(crate) fn new(version: Version) -> Self {
        Self { version, bytes: Vec::new(), max_bytes: PROTOCOL_LIMIT }
    }

    /// Returns false, and adds nothing, if the packet is larger than the client allows. Version 3.1.1 gets no properties.
    fn put(&mut self, first: u8, head: &[&[u8]], properties: Option<&[u8]>, tail: &[u8]) -> bool {
        let (before, mut length) = (self.bytes.len(), Vec::new());
        let properties = if self.version == Version::V5 { properties } else { None };
        if let Some(properties) = properties {
            put_varint(&mut length, properties.len());
        }
        let parts = || head.iter().copied().chain([&length, properties.unwrap_or_default(), tail]);
        self.bytes.push(first);
        put_varint(&mut self.bytes, parts().map(<[u8]>::len).sum());
        for part in parts() {
            self.bytes.put_slice(part);
        }
        let fits = self.bytes.len() - before <= self.max_bytes.min(PROTOCOL_LIMIT);
        self.bytes.truncate(if fits { usize::MAX } else { before });
        fits
    }

    /// Leaves out the text if the packet would be too large with it.
    fn put_with_reason(&mut self, first: u8, head: &[u8], text: &str) {
        let mut properties = Vec::new();
        put_text(
            &mut properties,
            REASON_STRING,
            Some(text[..text.floor_char_boundary(500)].replace('\0', "").as_bytes()),
        );
        let _ = self.put(first, &[head], Some(&properties), &[]) || self.put(first, &[head], Some(&[]), &[]);
    }

    pub(crate) fn accept(
        &mut self,
        Welcome { is_resumed, assigned_id, expiry, receive_maximum }: Welcome<'_>,
    ) {
        let mut properties = vec![RECEIVE_MAXIMUM];
        properties.put_u16(receive_maximum);
        put_number(&mut properties, MAX_PACKET_SIZE, Some(MAX_PACKET_BYTES as u32));
        put_number(&mut properties, SESSION_EXPIRY, expiry);
        put_text(&mut properties, ASSIGNED_CLIENT_ID, assigned_id.map(str::as_bytes));
        self.put(0x20, &[&[is_resumed.into(), 0]], Some(&properties), &[]);
    }

    pub(crate) fn refuse(&mut self, Reason { code, text }: &Reason) {
        let code = match (self.version, code) {
            (Version::V5, Code::Busy) => Code::Unavailable as u8,
            (Version::V5, code) => *code as u8,
            (_, Code::UnsupportedVersion) => 1,
            (_, Code::InvalidClientId) => 2,
            (_, Code::BadCredentials) => 4,
            (_, Code::NotAuthorized) => 5,
            (_, Code::Malformed | Code::ProtocolError | Code::InvalidTopicName | Code::TooLarge) => return,
            _ => 3,
        };
        self.put_with_reason(0x20, &[0, code], text);
    }

    pub(crate) fn disconnect(&mut self, Reason { code, text }: &Reason) {
        if self.version == Version::V5 {
            self.put_with_reason(0xe0, &[*code as u8], text);
        }
    }

    pub(crate) fn ack(&mut self, ack: Ack, id: u16, code: Code) {
        let code = [code as u8];
        self.put(
            ack as u8,
            &[&id.to_be_bytes()],
            None,
            if self.version == Version::V5 && code != [0] { &code } else { &[] },
        );
    }

    /// Each result is a granted QoS, or why there is none.
    pub(crate) fn subscribed(&mut self, id: u16, results: impl Iterator<Item = Result<u8, Code>>) {
        let failure = |code| match (self.version, code) {
            (Version::V5, Code::NotAuthorized | Code::InvalidFilter | Code::QuotaExceeded) => code as u8,
            _ => Code::Unspecified as u8,
        };
        let codes: Vec<_> = results.map(|result| result.unwrap_or_else(failure)).collect();
        self.put(0x90, &[&id.to_be_bytes()], Some(&[]), &codes);
    }

    pub(crate) fn unsubscribed(&mut self, id: u16, existed: Vec<bool>) {
        let code_of = |existed| if existed { Code::Success } else { Code::NoSubscription };
        let codes: Vec<_> = existed.into_iter().map(|existed| code_of(existed) as u8).collect();
        self.put(
            0xb0,
            &[&id.to_be_bytes()],
            Some(&[]),
            if self.version == Version::V5 { &codes } else { &[] },
        );
    }

    pub(crate) fn pong(&mut self) {
        self.put(0xd0, &[], None, &[]);
    }

    /// Returns false if the message is larger than the client allows.
    pub(crate) fn publish(&mut self, delivery: &Delivery, id: u16, is_repeated: bool) -> bool {
        let (message, mut properties) = (&delivery.entry.message, Vec::new());
        if self.version == Version::V5 {
            properties.extend(message.is_utf8.then_some([PAYLOAD_FORMAT, 1]).into_iter().flatten());
            put_number(&mut properties, MESSAGE_EXPIRY, delivery.expiry);
            put_text(&mut properties, CONTENT_TYPE, message.content_type.as_deref().map(str::as_bytes));
            put_text(&mut properties, RESPONSE_TOPIC, message.response_topic.as_deref().map(str::as_bytes));
            put_text(&mut properties, CORRELATION, message.correlation.as_deref());
            for id in &delivery.subscription_ids {
                properties.push(SUBSCRIPTION_ID);
                put_varint(&mut properties, *id as usize);
            }
            for (name, value) in &message.user_properties {
                put_text(&mut properties, USER, Some(name.as_bytes()));
                put_binary(&mut properties, value.as_bytes());
            }
        }
        let first = 0x30 | u8::from(is_repeated) << 3 | delivery.qos << 1 | u8::from(delivery.retain);
        let (length, id) = ((message.subject.len() as u16).to_be_bytes(), id.to_be_bytes());
        let head = [&length[..], message.subject.as_bytes(), if delivery.qos > 0 { &id } else { &[] }];
        self.put(first, &head, Some(&properties), &message.payload)
    }
}
