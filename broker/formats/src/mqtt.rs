//! MQTT messages as records, and topic filters. A "subject" is MQTT's topic name, and the record's key.
//!
//! The payload is the value, and each user property a header. The header `mqtt` holds the rest as words, such as
//! `qos=1 retain expiry=60`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::records::json::ProducedRecord;

const ENVELOPE: &str = "mqtt";
/// The prefix for user properties whose names would mean something else as headers.
const ESCAPE: &str = "mqtt.";
const CONTENT_TYPE: &str = "content-type";
const RESPONSE_TOPIC: &str = "reply-to";
const CORRELATION: &str = "correlation-id";
pub const SHARED: &str = "$share/";
const MAX_FILTER_LEVELS: usize = 128;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub subject: String,
    pub payload: Bytes,
    pub qos: u8,
    pub retain: bool,
    /// The payload format indicator.
    pub is_utf8: bool,
    /// Seconds from the record's timestamp.
    pub expiry: Option<u32>,
    pub content_type: Option<String>,
    pub response_topic: Option<String>,
    pub correlation: Option<Bytes>,
    pub user_properties: Vec<(String, String)>,
    /// A hash of the publisher's session, for the subscription option No Local; or 0.
    pub publisher: u64,
}

/// The bytes as a string that MQTT can carry.
fn text(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|it| it.len() <= u16::MAX.into() && !it.contains('\0'))
}

pub fn is_subject(text: &str) -> bool {
    !text.is_empty() && !text.contains(['+', '#'])
}

/// Returns `None` for the key of a record that cannot be delivered.
pub fn subject_of(key: Option<&[u8]>) -> Option<&str> {
    text(key?).filter(|it| is_subject(it))
}

pub fn is_filter(filter: &str) -> bool {
    let count = filter.split('/').count();
    let is_valid = |(at, level): (usize, &str)| {
        level == "+" || level == "#" && at + 1 == count || !level.contains(['+', '#'])
    };
    !filter.is_empty() && count <= MAX_FILTER_LEVELS && filter.split('/').enumerate().all(is_valid)
}

/// The filter in `$share/GROUP/FILTER`.
pub fn shared_filter(name: &str) -> Option<&str> {
    let (group, filter) = name.strip_prefix(SHARED)?.split_once('/')?;
    (is_subject(group) && is_filter(filter)).then_some(filter)
}

pub fn matches(filter: &str, subject: &str) -> bool {
    if subject.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut levels = subject.as_bytes().split(|it| *it == b'/');
    for wanted in filter.as_bytes().split(|it| *it == b'/') {
        match (wanted, levels.next()) {
            (b"#", _) => return true,
            (_, Some(level)) if wanted == b"+" || wanted == level => {}
            _ => return false,
        }
    }
    levels.next().is_none()
}

fn is_reserved(name: &str) -> bool {
    [ENVELOPE, "amqp", "sqs", CONTENT_TYPE, RESPONSE_TOPIC, CORRELATION].contains(&name)
        || ["alluvium-", ESCAPE].iter().any(|it| name.starts_with(it))
}

impl Message {
    pub fn size(&self) -> usize {
        let properties: usize =
            self.user_properties.iter().map(|(name, value)| name.len() + value.len() + 64).sum();
        let texts: usize =
            [&self.content_type, &self.response_topic].into_iter().flatten().map(String::len).sum();
        size_of::<Self>()
            + self.subject.len()
            + self.payload.len()
            + properties
            + texts
            + self.correlation.as_ref().map_or(0, Bytes::len)
    }

    pub fn into_record(self) -> ProducedRecord {
        let words = [
            Some(format!("qos={} from={:x}", self.qos, self.publisher)),
            self.retain.then(|| " retain".to_owned()),
            self.is_utf8.then(|| " utf8".to_owned()),
            self.expiry.map(|it| format!(" expiry={it}")),
        ];
        let known = [
            (CONTENT_TYPE, self.content_type.map(Bytes::from)),
            (RESPONSE_TOPIC, self.response_topic.map(Bytes::from)),
            (CORRELATION, self.correlation),
            (ENVELOPE, Some(words.into_iter().flatten().collect::<String>().into())),
        ];
        let escaped = |name: String| if is_reserved(&name) { format!("{ESCAPE}{name}") } else { name };
        let own =
            self.user_properties.into_iter().map(|(name, value)| (escaped(name).into(), Some(value.into())));
        let known = known.into_iter().filter(|it| it.1.is_some());
        let mut headers = Vec::with_capacity(own.len() + 4);
        headers.extend(own.chain(known.map(|(name, value)| (name.into(), value))));
        ProducedRecord {
            key: Some(self.subject.into()),
            value: Some(self.payload),
            headers,
            ..ProducedRecord::default()
        }
    }

    /// Leaves out the headers that are not text. A record of another protocol has QoS 2, so its subscription decides.
    pub fn of_record(
        key: Option<&[u8]>,
        value: Option<Bytes>,
        headers: &[(Bytes, Option<Bytes>)],
    ) -> Option<Self> {
        let mut message = Self {
            subject: subject_of(key)?.to_owned(),
            payload: value.unwrap_or_default(),
            qos: 2,
            ..Self::default()
        };
        for (name, value) in headers.iter().filter_map(|(name, value)| Some((text(name)?, value.as_ref()?))) {
            match (name, text(value)) {
                (CORRELATION, _) => {
                    message.correlation = Some(value.clone()).filter(|it| it.len() <= u16::MAX.into())
                }
                (_, None) => {}
                (CONTENT_TYPE, value) => message.content_type = value.map(str::to_owned),
                (RESPONSE_TOPIC, value) => {
                    message.response_topic = value.filter(|it| is_subject(it)).map(str::to_owned)
                }
                (ENVELOPE, Some(words)) => {
                    for word in words.split(' ') {
                        message.read_word(word);
                    }
                }
                (name, Some(value)) => {
                    let name = name.strip_prefix(ESCAPE).or((!is_reserved(name)).then_some(name));
                    message.user_properties.extend(name.map(|name| (name.to_owned(), value.to_owned())));
                }
            }
        }
        message.user_properties.shrink_to_fit();
        Some(message)
    }

    fn read_word(&mut self, word: &str) {
        match word.split_once('=').unwrap_or((word, "")) {
            ("qos", value) => self.qos = value.parse().unwrap_or(2).min(2),
            ("from", value) => self.publisher = u64::from_str_radix(value, 16).unwrap_or(0),
            ("expiry", value) => self.expiry = value.parse().ok(),
            ("retain", _) => self.retain = true,
            ("utf8", _) => self.is_utf8 = true,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_whole_levels_but_no_leading_dollar() {
        let matching = [
            ("a/#", "a"),
            ("a/#", "a/b/c"),
            ("+/+", "/a"),
            ("a/+", "a/"),
            ("$a/#", "$a/b"),
            ("a/+/c", "a/$/c"),
        ];
        let others = [("a/+", "a"), ("+", "a/b"), ("#", "$a"), ("+/b", "$a/b"), ("a", "a/"), ("a/b", "a/bc")];
        assert!(matching.iter().all(|(filter, subject)| is_filter(filter) && matches(filter, subject)));
        assert!(others.iter().all(|(filter, subject)| !matches(filter, subject)));
        assert!(["", "a#", "#/a", "a/b+"].iter().all(|it| !is_filter(it)));
    }

    #[test]
    fn user_properties_keep_their_order_and_cannot_control_the_broker() {
        let names = ["b", "alluvium-expect", "mqtt", "mqtt.x", "content-type", "b"];
        let message = Message {
            subject: "a/b".to_owned(),
            qos: 1,
            retain: true,
            expiry: Some(5),
            content_type: Some("text/plain".to_owned()),
            correlation: Some(Bytes::from_static(b"\xff")),
            user_properties: names.map(|it| (it.to_owned(), "qos=0".to_owned())).into(),
            publisher: 77,
            ..Message::default()
        };
        let ProducedRecord { key, value, headers, .. } = message.clone().into_record();
        assert!(headers.iter().all(|(name, _)| !name.starts_with(b"alluvium-")));
        assert_eq!(Message::of_record(key.as_deref(), value, &headers), Some(message));
    }
}
