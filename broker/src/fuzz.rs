//! Fuzz targets for the parsers of client and peer input. None may panic on any input. Run them with `tests/fuzz/run`.

use std::io::Cursor;

use alluvium_formats::{
    amqp::message::Message,
    records::{has_text, json::JsonReader, json_text::canonical_with_numbers},
    text_input::TextInput,
};
use alluvium_kafka::api;
use alluvium_protocol::ErrorCode;
use alluvium_security::sasl::scram;
use alluvium_service::operations::jobs::schedules::Ticks;
use bytes::Bytes;
use log_store::{BatchHeader, RecordBatch, mirror::Continuation};
use serde_json::value::RawValue;

/// A fuzz target: a parser and its seed inputs.
pub struct Target {
    /// The target's name on the command line.
    pub name: &'static str,
    pub parse: fn(&[u8]),
    /// Valid inputs that form the initial corpus.
    pub seeds: &'static [&'static [u8]],
}

pub const TARGETS: [Target; 18] = [
    Target {
        name: "amqp",
        parse: amqp_frames,
        seeds: &[
            b"\x01\0\x01\0\0\0\x18\0\x32\0\x0a\0\0\x01q\x02\0\0\0\x0b\x01aA\0\0\0\x04t\x01b\x07\xce",
            b"\x02\0\x01\0\0\0\x18\0\x3c\0\0\0\0\0\0\0\0\0\x01\xa0\0\x01t\0\0\0\x04\x01at\x01\xce\x03\0\x01\0\0\0\x01x\xce",
        ],
    },
    Target { name: "archive", parse: replication::fuzz_archive, seeds: &[&[0; 60], b"0-1-0123456789abcdef0123456789abcdef"] },
    Target { name: "grpc", parse: alluvium_grpc::fuzz, seeds: &[b"\n\x01t\x12\x0b\x12\x01v\x1a\x06\n\x01h\x12\x01x\x22\x02\x10\x01", b"1500m"] },
    Target { name: "kafka", parse: kafka_request, seeds: &[b"\0\x03\0\x01\0\0\0\x01\0\0\0\0\0\x01\0\x01t"] },
    Target {
        name: "mqtt",
        parse: alluvium_mqtt::fuzz,
        seeds: &[
            b"\x10\x1f\0\x04MQTT\x05\x2e\0\x3c\x05\x11\0\0\0\x09\0\x01c\x05\x18\0\0\0\x01\0\x01w\0\x01x",
            b"\x34\x11\0\x01a\0\x01\x09\x01\x01\x26\0\x01k\0\x01vhi\x82\x0b\0\x02\x02\x0b\x07\0\x03a/#\x1d\x62\x02\0\x01\xe0\x01\x04",
        ],
    },
    Target { name: "peers", parse: replication::fuzz_peer_frames, seeds: &[&[4; 64]] },
    Target {
        name: "json",
        parse: json_records,
        seeds: &[br#"[{"key":{"a": "\u00fc"},"value":{"base64":"YQ=="},"headers":[["h",null]],"timestamp":"2013-01-15T10:00:00Z"}]"#],
    },
    Target { name: "cron", parse: cron_schedule, seeds: &[b"*/5 30 2-4 L * MON#2", b"@daily", b"cron(0/5 22-2 L-3 * ? *)", b"0 0 * * FRI-MON/2", b"@every 1h", b"rate(2 days)"] },
    Target { name: "typed", parse: typed_value, seeds: &[b"1d 12.5h", b"1,500 MiB", b"3 months ago", b"@2026-02-14 8:00+01:09:30", b"-5:end"] },
    Target { name: "search", parse: search_condition, seeds: &[br#"a.b[0] >= 7 and c = "x or y" || d != 'z'"#] },
    Target {
        name: "schemas",
        parse: alluvium_schemas::fuzz,
        seeds: &[
            b"{\"type\":\"record\",\"name\":\"a.R\",\"fields\":[{\"name\":\"n\",\"type\":[\"null\",\"R\"],\"default\":null},{\"name\":\"m\",\"type\":{\"type\":\"map\",\"values\":\"long\"}}]}\0\0\x02\x02k\x04\0",
            b"{\"type\":\"bytes\",\"logicalType\":\"decimal\",\"precision\":9,\"scale\":2}\0\"-1.5\"",
            b"syntax=\"proto3\";message M{map<string,M> m=1;oneof o{string s=2;}repeated sint32 n=3 [packed=true];}\0\0\x12\x01a\x1a\x01\x02",
            b"CgFhIhQKAU0SDwoBcxgBIAEoCVIBc0gAYgZwcm90bzM=\0{}",
            b"{\"properties\":{\"a\":{\"$ref\":\"#\"},\"b\":{\"pattern\":\"^(?!x)\\\\d\",\"multipleOf\":0.1}},\"oneOf\":[{\"required\":[\"a\"]},{\"not\":{}}]}\0{\"a\":{},\"b\":0.3}",
        ],
    },
    Target {
        name: "sqs",
        parse: alluvium_sqs::fuzz,
        seeds: &[
            br#"{"MessageBody":"a","MessageGroupId":"g","DelaySeconds":0,"MessageAttributes":{"n":{"DataType":"Binary.x","BinaryValue":"YQ=="}}}"#,
            br#"{"DelaySeconds":"5","RedrivePolicy":"{\"deadLetterTargetArn\":\"arn:a:q\",\"maxReceiveCount\":\"2\"}"}"#,
            b"AWS4-HMAC-SHA256 Credential=K/20270131/r/sqs/aws4_request, SignedHeaders=host, Signature=00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff",
            b"20270131T080000Z",
        ],
    },
    Target {
        name: "tables",
        parse: alluvium_cli::fuzz::tables,
        seeds: &[
            b"sep=;\r\nat;n;n\r\n2/1/24 9:30:00.5 pm +01;\"a\"\"\";\xfc\r\n15-Jan-2024\r\n1/31/2024",
            b"d,n\n20240115,\"1,200\"\n1.2.2024,-1.5e3\0{\"type\":\"map\",\"values\":[\"long\",\"float\",{\"type\":\"int\",\"logicalType\":\"date\"}]}",
            b"[{\"1\":1358244000}]",
            b"topic,partition,offset\nt,0,\"1,200\",\nt 1 2.0",
        ],
    },
    Target {
        name: "tracing",
        parse: alluvium_tracing::fuzz,
        seeds: &[b"00-0123456789abcdef0123456789abcdef-0123456789abcdef-01", b"https://c:4318/a/", b"a=b%20c, d=e"],
    },
    Target { name: "scram", parse: scram::fuzz, seeds: &[b"n,a=u=2C,n=u=2C,r=a\nc=bixhPXU9MkMs,r=ab,p=AAAA"] },
    Target {
        name: "definitions",
        parse: alluvium_cli::fuzz::definitions,
        seeds: &[
            b"[[topic]]\nname='t'\npartitions=2\n[topic.settings]\nretention.ms=-1\n[[queue]]\nname='q'\n[file]\ncomplete=['topic']",
            b"[[acl]]\nprincipal='User:a'\nresource_type='topic'\nname='t'\noperations=['read']",
        ],
    },
    Target {
        name: "properties",
        parse: alluvium_cli::fuzz::properties,
        seeds: &[b"sasl.password=a\\b\r\nsasl.jaas.config=a.PlainLoginModule required \\\n username=\"\\u00fc\" password='p';"],
    },
    Target {
        name: "mirror",
        parse: mirrored_batches,
        seeds: &[b"\x01\0\0\0\0\0\0\0\0\0\0\0\x3f\0\0\0\0\x02\0\0\0\0\0\0\0\0\0\x02\
            \0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\0\0\0\x02\
            \x0c\0\0\0\x01\x01\0\x0c\0\0\x04\x01\x01\0"],
    },
];

/// Decodes a request and encodes the matching error response.
fn kafka_request(frame: &[u8]) {
    drop(api::error_response(Bytes::copy_from_slice(frame), ErrorCode::InvalidRequest));
}

/// Also reads the input as the `amqp` header of a record, which a Kafka producer can set to anything.
fn amqp_frames(input: &[u8]) {
    alluvium_amqp::decode_all(input);
    let mut message =
        Message::of_parts(None, None, vec![("amqp".into(), Some(Bytes::copy_from_slice(input)))], "q");
    message.to_record();
    if let Some(table) = &mut message.properties.headers {
        // This decodes every value.
        let length = table.to_string().len();
        table.sort();
        assert_eq!(table.to_string().len(), length);
    }
}

/// The first byte is the end of the log, and the rest a source's batches, whose CRCs are corrected.
fn mirrored_batches(input: &[u8]) {
    let Some((log_end, batches)) = input.split_first() else { return };
    let mut rest = Bytes::copy_from_slice(batches);
    let mut fetched = Vec::new();
    while let Ok(Some(batch)) = RecordBatch::take_first(&mut rest) {
        fetched.extend(BatchHeader { crc: batch.computed_crc(), ..batch.header() }.encode());
        fetched.extend(batch.into_parts().1);
    }
    fetched.extend(rest);
    let mut next_offset = i64::from(*log_end);
    let copy = Continuation::of(fetched.into(), next_offset, 1 << 20);
    for batch in &copy.batches {
        assert!(batch.base_offset() == next_offset && batch.is_crc_valid(), "{copy:?}");
        next_offset = batch.next_offset();
    }
    assert_eq!(copy.next_offset, next_offset);
}

fn search_condition(input: &[u8]) {
    let matcher = alluvium_formats::records::matcher::Matcher::default();
    assert!(!matcher.with_field(&String::from_utf8_lossy(input)).is_ok_and(|matcher| matcher.is_empty()));
}

fn typed_value(input: &[u8]) {
    use alluvium_formats::{
        offset_spec::{Bound, OffsetSpec},
        quantity, setting_units, time_zone,
    };
    const NOW_MS: i64 = 1_800_000_000_000;

    let text = String::from_utf8_lossy(input);
    _ = OffsetSpec::parse(&text, NOW_MS);
    _ = setting_units::plain_value("log.retention.hours", &text);
    if let Ok(ms) = quantity::duration(&text) {
        assert_eq!(quantity::duration(&quantity::format_duration(ms)), Ok(ms));
    }
    if let Ok(bytes) = quantity::size(&text) {
        assert_eq!(quantity::size(&quantity::format_size(bytes)), Ok(bytes));
    }

    let zone = time_zone::find("America/Sao_Paulo").expect("a built-in zone");
    if let Ok((position, _)) = Bound::parse(&text, NOW_MS, &zone) {
        assert!(!position.describe(&zone).is_empty());
    }
}

fn cron_schedule(input: &[u8]) {
    const NOW_MS: i64 = 1_800_000_000_000;
    if let Ok(ticks) = Ticks::parse(&String::from_utf8_lossy(input), "America/Sao_Paulo") {
        assert!(
            ticks.after(NOW_MS).is_none_or(|tick| tick > NOW_MS)
                && ticks.latest(NOW_MS - 3_600_000, NOW_MS).is_none_or(|tick| tick <= NOW_MS)
        );
    }
}

fn json_records(input: &[u8]) {
    let (mut text, mut reader) =
        (TextInput::new(String::new(), Box::new(Cursor::new(input.to_vec()))), JsonReader::default());
    while reader.next(&mut text).map_or_else(|error| !error.last, |record| record.is_some()) {}
    has_text(input, "ü");
    assert!(alluvium_formats::json_shape::Shape::of(input).values() <= input.len());
    if let (Ok(json), Ok(value)) =
        (serde_json::from_slice::<&RawValue>(input), serde_json::from_slice::<serde_json::Value>(input))
    {
        assert_eq!(
            serde_json::from_str(&canonical_with_numbers(json)).ok(),
            Some(value),
            "canonicalization must preserve the JSON value"
        );
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    proptest! {
        #[test]
        fn no_parser_panics_near_its_seeds(changes in vec(any::<(usize, u8)>(), 0..4)) {
            for target in &super::TARGETS {
                for seed in target.seeds {
                    let mut input = seed.to_vec();
                    for (position, byte) in &changes {
                        input[position % seed.len()] = *byte;
                    }

                    (target.parse)(&input);
                }
            }
        }
    }
}
