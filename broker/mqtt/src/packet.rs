//! Decodes the packets that a connected client sends. `connect` decodes the first one.

use alluvium_formats::mqtt::{self, Message};
use alluvium_service::operations::mqtt::{Options, RetainHandling};
use bytes::{Buf, Bytes};

use crate::{
    header::{self, PublishFlags},
    properties::*,
    reason::{Code, Reason},
    wire,
};

pub(crate) const MAX_QOS: u8 = 2;
/// The most filters in one SUBSCRIBE or UNSUBSCRIBE.
const MAX_FILTERS: usize = 1000;
/// Reason codes from this one on report a failure.
const FIRST_FAILURE_CODE: u8 = 0x80;
const PUBLISH_PROPERTIES: &[u8] =
    &[PAYLOAD_FORMAT, MESSAGE_EXPIRY, CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION, TOPIC_ALIAS];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    /// MQTT 3.1.1.
    V3,
    V5,
}

pub(crate) enum Packet {
    Publish {
        /// 0 if the message has QoS 0.
        packet_id: u16,
        message: Message,
    },
    Ack {
        ack: Ack,
        packet_id: u16,
        is_success: bool,
    },
    Subscribe {
        packet_id: u16,
        subscriptions: Vec<Subscription>,
    },
    Unsubscribe {
        packet_id: u16,
        filters: Vec<String>,
    },
    Ping,
    Disconnect {
        /// Whether the will is still to be published.
        keeps_will: bool,
        /// A new session expiry interval, in seconds.
        expiry: Option<u32>,
    },
}

/// The packets that acknowledge a PUBLISH, in either direction. Each has only a packet ID and a reason code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Ack {
    /// The receiver has a message with QoS 1.
    Puback = header::PUBACK,
    /// The receiver has a message with QoS 2.
    Pubrec = header::PUBREC,
    /// Answers PUBREC: the sender releases the message, and will not repeat it.
    Pubrel = header::PUBREL,
    /// Answers PUBREL: the packet ID is free again.
    Pubcomp = header::PUBCOMP,
}

/// A topic filter with its options, in the form that `Feed::subscribe` takes.
pub(crate) type Subscription = (String, Options, RetainHandling);

/// Decodes any packet but CONNECT.
pub(crate) fn decode(version: Version, first_byte: u8, mut body: Bytes) -> Result<Packet, Reason> {
    let input = &mut body;
    let packet = match first_byte {
        _ if header::is_publish(first_byte) => decode_publish(version, first_byte, input)?,
        header::PUBACK => decode_ack(version, Ack::Puback, input)?,
        header::PUBREC => decode_ack(version, Ack::Pubrec, input)?,
        header::PUBREL => decode_ack(version, Ack::Pubrel, input)?,
        header::PUBCOMP => decode_ack(version, Ack::Pubcomp, input)?,
        header::SUBSCRIBE => decode_subscribe(version, input)?,
        header::UNSUBSCRIBE => decode_unsubscribe(version, input)?,
        header::PINGREQ => Packet::Ping,
        header::DISCONNECT => decode_disconnect(version, input)?,
        header::CONNECT | header::AUTH => {
            return Err(Code::ProtocolError.because("the client is connected already"));
        }
        _ => {
            let text = format!("a client's packet cannot begin with {first_byte:#04x}");
            return Err(Code::Malformed.because(text));
        }
    };

    if !input.is_empty() {
        return Err(Code::Malformed.because("the packet has trailing bytes"));
    }
    Ok(packet)
}

/// An upper bound on the memory of a packet's body, and of what it decodes to.
pub(crate) fn memory_of(body_bytes: usize) -> usize {
    // A list of short filters or user properties takes many times its encoded size, but its length is limited.
    let list_bytes = (1024 + 48 * body_bytes).min(96 << 10);
    2 * body_bytes + list_bytes
}

/// Reads a packet's properties. Version 3.1.1 has none.
pub(crate) fn read_properties(
    version: Version,
    input: &mut Bytes,
    allowed: &[u8],
) -> Result<Properties, Reason> {
    match version {
        Version::V3 => Ok(Properties::default()),
        Version::V5 => Properties::decode(input, allowed),
    }
}

/// Builds the message of a PUBLISH or of a will, and checks its topic names. A *subject* is an MQTT topic name, as
/// opposed to a Kafka topic.
pub(crate) fn build_message(
    subject: String,
    payload: Bytes,
    qos: u8,
    retain: bool,
    properties: Properties,
) -> Result<Message, Reason> {
    let response_topic = properties.text(RESPONSE_TOPIC);
    let is_valid = mqtt::is_subject(&subject) && response_topic.as_deref().is_none_or(mqtt::is_subject);
    if !is_valid {
        return Err(Code::InvalidTopicName.because("a topic name is empty or has a wildcard"));
    }

    Ok(Message {
        subject,
        payload,
        qos,
        retain,
        is_utf8: properties.number(PAYLOAD_FORMAT) == Some(1),
        expiry: properties.number(MESSAGE_EXPIRY),
        content_type: properties.text(CONTENT_TYPE),
        response_topic,
        correlation: properties.binary(CORRELATION),
        user_properties: properties.user,
        // A hash of the publisher's session, for the subscription option No Local. It is not known here.
        publisher: 0,
    })
}

fn decode_publish(version: Version, first_byte: u8, input: &mut Bytes) -> Result<Packet, Reason> {
    let PublishFlags { retain, qos, is_duplicate } = PublishFlags::decode(first_byte);
    if qos > MAX_QOS || (qos == 0 && is_duplicate) {
        return Err(Code::Malformed.because("the flags of PUBLISH are invalid"));
    }

    let subject = wire::string(input)?;
    let packet_id = if qos > 0 { read_packet_id(input)? } else { 0 };
    let properties = read_properties(version, input, PUBLISH_PROPERTIES)?;
    if properties.number(TOPIC_ALIAS).is_some() {
        return Err(Code::InvalidTopicAlias.because("the topic alias maximum is 0"));
    }

    let payload = std::mem::take(input);
    let message = build_message(subject, payload, qos, retain, properties)?;
    Ok(Packet::Publish { packet_id, message })
}

fn decode_ack(version: Version, ack: Ack, input: &mut Bytes) -> Result<Packet, Reason> {
    let packet_id = read_packet_id(input)?;
    let (code, _properties) = read_code_and_properties(version, input, &[REASON_STRING])?;
    Ok(Packet::Ack { ack, packet_id, is_success: code < FIRST_FAILURE_CODE })
}

fn decode_subscribe(version: Version, input: &mut Bytes) -> Result<Packet, Reason> {
    let packet_id = read_packet_id(input)?;
    let subscription_id = read_properties(version, input, &[SUBSCRIPTION_ID])?.number(SUBSCRIPTION_ID);
    let subscriptions = read_filters(input, |input| read_subscription(version, input, subscription_id))?;
    Ok(Packet::Subscribe { packet_id, subscriptions })
}

fn decode_unsubscribe(version: Version, input: &mut Bytes) -> Result<Packet, Reason> {
    let packet_id = read_packet_id(input)?;
    read_properties(version, input, &[])?;
    let filters = read_filters(input, wire::string)?;
    Ok(Packet::Unsubscribe { packet_id, filters })
}

fn decode_disconnect(version: Version, input: &mut Bytes) -> Result<Packet, Reason> {
    let (code, properties) = read_code_and_properties(version, input, &[SESSION_EXPIRY, REASON_STRING])?;
    Ok(Packet::Disconnect {
        keeps_will: code != Code::Success as u8,
        expiry: properties.number(SESSION_EXPIRY),
    })
}

fn read_packet_id(input: &mut Bytes) -> Result<u16, Reason> {
    match input.try_get_u16()? {
        0 => Err(Code::ProtocolError.because("the packet ID is 0")),
        packet_id => Ok(packet_id),
    }
}

/// Reads the reason code and the properties at the end of a packet. Both may be left out, which means success.
fn read_code_and_properties(
    version: Version,
    input: &mut Bytes,
    allowed: &[u8],
) -> Result<(u8, Properties), Reason> {
    let success = Code::Success as u8;
    let code = if version == Version::V5 { input.try_get_u8().unwrap_or(success) } else { success };
    let properties =
        if input.is_empty() { Properties::default() } else { read_properties(version, input, allowed)? };
    Ok((code, properties))
}

/// Reads the rest of a packet as a list of one or more filters.
fn read_filters<T>(
    input: &mut Bytes,
    read_one: impl Fn(&mut Bytes) -> Result<T, Reason>,
) -> Result<Vec<T>, Reason> {
    let mut filters = vec![read_one(input)?];
    while !input.is_empty() {
        if filters.len() == MAX_FILTERS {
            return Err(Code::QuotaExceeded.because(format!("a packet has at most {MAX_FILTERS} filters")));
        }
        filters.push(read_one(input)?);
    }
    Ok(filters)
}

/// Reads a filter, and the byte with its options. From the lowest bit on, those are two bits of QoS, No Local, Retain As
/// Published, and two bits of Retain Handling.
fn read_subscription(version: Version, input: &mut Bytes, id: Option<u32>) -> Result<Subscription, Reason> {
    let filter = wire::string(input)?;
    let flags = input.try_get_u8()?;

    let options = Options {
        qos: flags & 0b0011,
        no_local: flags & 0b0100 != 0,
        retain_as_published: flags & 0b1000 != 0,
        id,
    };
    if options.no_local && filter.starts_with(mqtt::SHARED) {
        return Err(Code::ProtocolError.because("a shared subscription cannot have No Local"));
    }

    let invalid = || Code::Malformed.because("the options of a subscription are invalid");
    let retain_handling = match flags >> 4 {
        0 => RetainHandling::Send,
        1 => RetainHandling::SendIfNew,
        2 => RetainHandling::Never,
        _ => return Err(invalid()),
    };
    // In version 3.1.1, the QoS is the only option.
    if options.qos > MAX_QOS || (version == Version::V3 && flags != options.qos) {
        return Err(invalid());
    }

    Ok((filter, options, retain_handling))
}

#[cfg(test)]
mod tests {
    use allocation_counter::measure;
    use alluvium_service::operations::mqtt::Publication;
    use proptest::prelude::*;

    use super::*;
    use crate::{
        connect,
        wire::{put_binary, put_varint},
    };

    fn user_properties(count: usize, text: &str) -> Vec<u8> {
        let mut one = vec![USER];
        put_binary(&mut one, text.as_bytes());
        put_binary(&mut one, text.as_bytes());
        let mut all = Vec::new();
        put_varint(&mut all, count * one.len());
        [all, one.repeat(count)].concat()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_densest_packets_fit_their_charge(
            count in prop_oneof![0..3_usize, 0..=256_usize],
            text in "|a|mqtt|a{200}",
            filters in 1..=MAX_FILTERS,
        ) {
            let properties = user_properties(count, &text);
            let publish = [&b"\0\x01a"[..], &properties, b"x"].concat();
            let list = |filter: &[u8]| [&b"\0\x01"[..], &properties, &filter.repeat(filters)].concat();
            let decoded = |first, body: &[u8]| decode(Version::V5, first, Bytes::copy_from_slice(body)).ok().unwrap();
            for (first, body) in [(0x30, &publish), (0x82, &list(&[0; 3])), (0xa2, &list(&[0; 2]))] {
                let real = measure(|| drop(decoded(first, body)));
                prop_assert!(real.bytes_max as usize <= memory_of(body.len()), "{first:x}: {real:?}");
            }

            let mut record = None;
            let real = measure(|| {
                let Packet::Publish { message, .. } = decoded(0x30, &publish) else { panic!("not PUBLISH") };
                record = Some(message.into_record());
            });
            prop_assert!(real.bytes_current as usize <= Publication::memory_of(&record.unwrap()), "{real:?}");

            let body = [&b"\0\x04MQTT\x05\x06\0\0"[..], &properties, b"\0\0", &properties, b"\0\x01w\0\x01x"].concat();
            let mut will = None;
            let real = measure(|| will = connect::decode(Bytes::copy_from_slice(&body)).1.ok().unwrap().session.will);
            prop_assert!(real.bytes_max as usize <= alluvium_security::sasl::working_memory(body.len()), "{real:?}");
            prop_assert!(real.bytes_current as usize <= will.unwrap().0.size(), "{real:?}");
        }
    }
}
