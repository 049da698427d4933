//! Decodes the packets that clients send.

use alluvium_formats::mqtt::{self, Message};
use alluvium_service::operations::mqtt::{self as operations, Options, RetainHandling};
use bytes::{Buf, Bytes};

use crate::{
    properties::*,
    reason::{Code, Reason},
};

const MAX_FILTERS: usize = 1000;
/// The protocol level of 3.1.1 with the bit by which mosquitto marks a bridge. In MQTT 5, it uses subscription options.
const BRIDGE_LEVEL: u8 = 0x84;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    V3,
    V5,
}

/// The first bytes of the packets that hold only a packet ID and a reason code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ack {
    Acknowledged = 0x40,
    Received = 0x50,
    Released = 0x62,
    Completed = 0x70,
}

pub(crate) const CONNECT: u8 = 0x10;

pub(crate) struct Connect {
    pub(crate) session: operations::Connect,
    pub(crate) keep_alive: u16,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Bytes>,
    pub(crate) properties: Properties,
}

pub(crate) enum Packet {
    /// The packet ID is 0 with QoS 0.
    Publish(u16, Message),
    /// With its packet ID, and whether it reports success.
    Ack(Ack, u16, bool),
    Subscribe(u16, Vec<(String, Options, RetainHandling)>),
    Unsubscribe(u16, Vec<String>),
    Ping,
    Disconnect {
        keeps_will: bool,
        expiry: Option<u32>,
    },
}

fn malformed<T>(text: &str) -> Result<T, Reason> {
    Err(Code::Malformed.because(text))
}

fn properties(version: Version, input: &mut Bytes, allowed: &[u8]) -> Result<Properties, Reason> {
    if version == Version::V5 { Properties::decode(input, allowed) } else { Ok(Properties::default()) }
}

fn packet_id(input: &mut Bytes) -> Result<u16, Reason> {
    Some(input.try_get_u16()?)
        .filter(|it| *it > 0)
        .ok_or_else(|| Code::ProtocolError.because("the packet ID is 0"))
}

fn message(
    subject: String,
    payload: Bytes,
    (qos, retain): (u8, bool),
    properties: Properties,
) -> Result<Message, Reason> {
    let response_topic = properties.text(RESPONSE_TOPIC);
    if !mqtt::is_subject(&subject) || response_topic.as_deref().is_some_and(|it| !mqtt::is_subject(it)) {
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
        publisher: 0,
    })
}

/// An upper bound on the memory of a packet's body of `bytes`, and of what it decodes to. The limits on filters and user
/// properties bound the second term.
pub(crate) fn memory_of(bytes: usize) -> usize {
    2 * bytes + (1024 + 48 * bytes).min(96 << 10)
}

/// Also returns the version in which to respond.
pub(crate) fn connect(mut input: Bytes) -> (Version, Result<Connect, Reason>) {
    match (binary(&mut input).as_deref(), input.try_get_u8()) {
        (Ok(b"MQTT"), Ok(level @ (4 | BRIDGE_LEVEL))) => {
            (Version::V3, connect_in(Version::V3, level == BRIDGE_LEVEL, &mut input))
        }
        (Ok(b"MQTT"), Ok(5)) => (Version::V5, connect_in(Version::V5, false, &mut input)),
        (Ok(b"MQTT" | b"MQIsdp"), _) => {
            (Version::V3, Err(Code::UnsupportedVersion.because("use MQTT 3.1.1 or 5")))
        }
        _ => (Version::V3, malformed("the protocol is not MQTT")),
    }
}

fn connect_in(version: Version, is_bridge: bool, input: &mut Bytes) -> Result<Connect, Reason> {
    let (flags, keep_alive) = (input.try_get_u8()?, input.try_get_u16()?);
    let [is_reserved, is_clean, has_will, _, _, retain, has_password, has_user] =
        std::array::from_fn(|bit| flags >> bit & 1 == 1);
    let qos = flags >> 3 & 3;
    if is_reserved
        || qos == 3
        || !has_will && (qos > 0 || retain)
        || version == Version::V3 && has_password && !has_user
    {
        return malformed("the flags of CONNECT are invalid");
    }
    let allowed = [
        SESSION_EXPIRY,
        AUTHENTICATION_METHOD,
        AUTHENTICATION_DATA,
        REQUEST_PROBLEMS,
        REQUEST_RESPONSE,
        RECEIVE_MAXIMUM,
        TOPIC_ALIAS_MAXIMUM,
        MAX_PACKET_SIZE,
    ];
    let (own, client_id, mut will) = (properties(version, input, &allowed)?, string(input)?, None);
    if has_will {
        let properties = properties(
            version,
            input,
            &[PAYLOAD_FORMAT, MESSAGE_EXPIRY, CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION, WILL_DELAY],
        )?;
        let delay = properties.number(WILL_DELAY).unwrap_or(0);
        let mut message = message(string(input)?, binary(input)?, (qos, retain), properties)?;
        // Slices would keep the whole packet for as long as the connection lasts.
        message.payload = Bytes::copy_from_slice(&message.payload);
        message.correlation = message.correlation.as_deref().map(Bytes::copy_from_slice);
        message.user_properties.shrink_to_fit();
        will = Some((message, delay));
    }
    let (user, password) =
        (has_user.then(|| string(input)).transpose()?, has_password.then(|| binary(input)).transpose()?);
    let expiry =
        own.number(SESSION_EXPIRY).unwrap_or(if version == Version::V3 && !is_clean { u32::MAX } else { 0 });
    let receive_maximum = own.number(RECEIVE_MAXIMUM).unwrap_or(u16::MAX.into()) as usize;
    let session = operations::Connect { client_id, is_clean, expiry, will, receive_maximum, is_bridge };
    if input.is_empty() {
        Ok(Connect { session, keep_alive, user, password, properties: own })
    } else {
        malformed("CONNECT has trailing bytes")
    }
}

/// Decodes any packet but CONNECT.
pub(crate) fn decode(version: Version, first: u8, mut input: Bytes) -> Result<Packet, Reason> {
    let input = &mut input;
    // The reason code and the properties can be left out.
    let tail = |input: &mut Bytes, allowed: &[u8]| {
        let code = if version == Version::V5 { input.try_get_u8().unwrap_or(0) } else { 0 };
        if input.is_empty() {
            Ok((code, Properties::default()))
        } else {
            properties(version, input, allowed).map(|it| (code, it))
        }
    };
    let ack = [Ack::Acknowledged, Ack::Received, Ack::Released, Ack::Completed]
        .into_iter()
        .find(|it| *it as u8 == first);
    let packet = match (first, ack) {
        (0x30..=0x3f, _) => publish(version, first, input)?,
        (_, Some(ack)) => Packet::Ack(ack, packet_id(input)?, tail(input, &[REASON_STRING])?.0 < 0x80),
        (0x82, _) => {
            let (packet_id, id) =
                (packet_id(input)?, properties(version, input, &[SUBSCRIPTION_ID])?.number(SUBSCRIPTION_ID));
            Packet::Subscribe(packet_id, list(input, |input| subscription(version, input, id))?)
        }
        (0xa2, _) => {
            Packet::Unsubscribe((packet_id(input)?, properties(version, input, &[])?).0, list(input, string)?)
        }
        (0xc0, _) => Packet::Ping,
        (0xe0, _) => {
            let (code, properties) = tail(input, &[SESSION_EXPIRY, REASON_STRING])?;
            Packet::Disconnect { keeps_will: code != 0, expiry: properties.number(SESSION_EXPIRY) }
        }
        (CONNECT | 0xf0, _) => return Err(Code::ProtocolError.because("the client is connected already")),
        _ => return malformed(&format!("a client's packet cannot begin with {first:#04x}")),
    };
    if input.is_empty() { Ok(packet) } else { malformed("the packet has trailing bytes") }
}

fn publish(version: Version, first: u8, input: &mut Bytes) -> Result<Packet, Reason> {
    let qos = first >> 1 & 3;
    if qos == 3 || qos == 0 && first & 8 != 0 {
        return malformed("the flags of PUBLISH are invalid");
    }
    let (subject, id) = (string(input)?, if qos > 0 { packet_id(input)? } else { 0 });
    let properties = properties(
        version,
        input,
        &[PAYLOAD_FORMAT, MESSAGE_EXPIRY, CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION, TOPIC_ALIAS],
    )?;
    if properties.number(TOPIC_ALIAS).is_some() {
        return Err(Code::InvalidTopicAlias.because("the topic alias maximum is 0"));
    }
    Ok(Packet::Publish(id, message(subject, std::mem::take(input), (qos, first & 1 == 1), properties)?))
}

fn list<T>(input: &mut Bytes, item: impl Fn(&mut Bytes) -> Result<T, Reason>) -> Result<Vec<T>, Reason> {
    let mut items = vec![item(input)?];
    while !input.is_empty() {
        if items.len() == MAX_FILTERS {
            return Err(Code::QuotaExceeded.because(format!("a packet has at most {MAX_FILTERS} filters")));
        }
        items.push(item(input)?);
    }
    Ok(items)
}

fn subscription(
    version: Version,
    input: &mut Bytes,
    id: Option<u32>,
) -> Result<(String, Options, RetainHandling), Reason> {
    let (filter, flags) = (string(input)?, input.try_get_u8()?);
    let options =
        Options { qos: flags & 3, no_local: flags & 4 != 0, retain_as_published: flags & 8 != 0, id };
    match [RetainHandling::Send, RetainHandling::SendIfNew, RetainHandling::Never]
        .get(usize::from(flags >> 4))
    {
        _ if options.no_local && filter.starts_with(mqtt::SHARED) => {
            Err(Code::ProtocolError.because("a shared subscription cannot have No Local"))
        }
        Some(handling) if options.qos < 3 && (version == Version::V5 || flags < 3) => {
            Ok((filter, options, *handling))
        }
        _ => malformed("the options of a subscription are invalid"),
    }
}

#[cfg(test)]
mod tests {
    use allocation_counter::measure;
    use proptest::prelude::*;

    use super::*;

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
                let Packet::Publish(_, message) = decoded(0x30, &publish) else { panic!("not PUBLISH") };
                record = Some(message.into_record());
            });
            prop_assert!(real.bytes_current as usize <= operations::Publication::memory_of(&record.unwrap()), "{real:?}");

            let body = [&b"\0\x04MQTT\x05\x06\0\0"[..], &properties, b"\0\0", &properties, b"\0\x01w\0\x01x"].concat();
            let mut will = None;
            let real = measure(|| will = connect(Bytes::copy_from_slice(&body)).1.ok().unwrap().session.will);
            prop_assert!(real.bytes_max as usize <= alluvium_security::sasl::working_memory(body.len()), "{real:?}");
            prop_assert!(real.bytes_current as usize <= will.unwrap().0.size(), "{real:?}");
        }
    }
}
