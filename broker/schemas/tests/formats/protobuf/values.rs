//! Values survive JSON, encoding and decoding. prost-reflect serves as a second implementation of the wire format.

use std::sync::{Arc, LazyLock};

use alluvium_formats::records::json::{decode_base64, encode_base64};
use alluvium_schemas::{Format::Protobuf, Schema};
use proptest::{collection::vec, num, prelude::*, sample::select};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, prost_types};
use serde::Serialize;

use super::message;
use crate::{assert_fails, decode, encode, framed, parse};

fn text(value: impl Serialize) -> String {
    serde_json::to_string(&value).expect("JSON")
}

fn quoted(value: impl ToString) -> String {
    text(value.to_string())
}

/// Types, and the JSON text of a value that fits each.
fn values() -> Vec<(&'static str, BoxedStrategy<String>)> {
    macro_rules! integers {
        ($type:ty, $print:expr) => {
            prop_oneof![any::<$type>(), select(vec![<$type>::MIN, 0, 1, <$type>::MAX])]
                .prop_map($print)
                .boxed()
        };
    }
    macro_rules! floats {
        ($type:ident) => {
            prop_oneof![
                3 => num::$type::ANY.prop_filter("finite", |it| it.is_finite()).prop_map(text),
                // The last one changes if a float is rounded to a double first.
                2 => select(vec![-0.0, $type::MAX, $type::MIN, $type::from_bits(1), 7.038531e-26]).prop_map(text),
                1 => select(vec!["NaN", "Infinity", "-Infinity"]).prop_map(text),
            ]
            .boxed()
        };
    }
    let one_of = |all: &'static [&str]| select(all).prop_map(str::to_owned).boxed();
    let instant = (-62_135_596_800..=253_402_300_799_i64, 0..1_000_000_000);
    let span = (prop_oneof![Just(0), 0..315_576_000_000_i64], 0..1_000_000_000, select(vec![-1, 1]));
    let duration = |(seconds, nanos, sign): (i64, i32, i32)| prost_types::Duration {
        seconds: seconds * i64::from(sign),
        nanos: nanos * sign,
    };
    vec![
        ("int32 sint32 sfixed32 Int32Value", integers!(i32, text)),
        ("uint32 fixed32 UInt32Value", integers!(u32, text)),
        ("int64 sint64 sfixed64 Int64Value", integers!(i64, quoted)),
        ("uint64 fixed64 UInt64Value", integers!(u64, quoted)),
        ("float FloatValue", floats!(f32)),
        ("double DoubleValue", floats!(f64)),
        ("bool BoolValue Value", any::<bool>().prop_map(text).boxed()),
        (
            "string StringValue Value",
            vec(any::<char>(), 0..4).prop_map(|it| text(String::from_iter(it))).boxed(),
        ),
        ("bytes BytesValue", vec(any::<u8>(), 0..4).prop_map(|it| text(encode_base64(&it))).boxed()),
        ("E", one_of(&["\"Z\"", "\"N\"", "7"])),
        ("NullValue Value", one_of(&["null"])),
        (
            "Struct Value",
            num::f64::NORMAL.prop_map(|it| format!(r#"{{"":[{},-0.0,null,[]],"a":{{}}}}"#, text(it))).boxed(),
        ),
        (
            "Timestamp",
            instant.prop_map(|(seconds, nanos)| quoted(prost_types::Timestamp { seconds, nanos })).boxed(),
        ),
        ("Duration", span.prop_map(duration).prop_map(quoted).boxed()),
        ("FieldMask", one_of(&["\"\"", "\"aB.c,d\""])),
        (
            "Any",
            one_of(&[
                r#"{"@type":"","value":""}"#,
                r#"{"@type":"a/google.protobuf.Empty"}"#,
                r#"{"@type":"a/google.protobuf.FloatValue","value":-0.0}"#,
            ]),
        ),
    ]
}

/// A message with a type in each kind of field, and the same for prost-reflect.
fn schema_of(kind: &str) -> (Arc<Schema>, MessageDescriptor) {
    let files = ["any", "duration", "empty", "field_mask", "struct", "timestamp", "wrappers"];
    let imports = files.map(|it| format!("import 'google/protobuf/{it}.proto';")).concat();
    let fields = "@ a = 1; optional @ b = 2; repeated @ c = 3; repeated @ d = 4 [packed = false]; map<sint64, @> e = 5; oneof o { @ f = 6; }";
    let types = format!("message M {{ {} }} enum E {{ Z = 0; N = -1; }}", fields.replace('@', kind));
    let schema =
        parse(Protobuf, format!("syntax = 'proto3'; package google.protobuf.test; {imports} {types}"));
    let mut pool = DescriptorPool::global();
    let descriptor = schema.serialized().and_then(|it| decode_base64(&it)).expect("a descriptor");
    pool.decode_file_descriptor_proto(&descriptor[..]).expect("a valid descriptor");
    (schema, pool.get_message_by_name("google.protobuf.test.M").expect("the message"))
}

type Schemas = Vec<(Arc<Schema>, MessageDescriptor)>;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn every_value_survives_in_every_kind_of_field(all in Vec::from_iter(values().into_iter().map(|it| it.1)), key: i64) {
        static SCHEMAS: LazyLock<Vec<Schemas>> = LazyLock::new(|| values().iter().map(|it| it.0.split(' ').map(schema_of).collect()).collect());
        for (it, schemas) in all.iter().zip(&*SCHEMAS) {
            let json = format!(r#"{{"a":{it},"b":{it},"c":[{it},{it}],"d":[{it}],"e":{{"{key}":{it}}},"f":{it}}}"#);
            for (schema, kind) in schemas {
                let encoded = encode(schema, &json).unwrap();
                prop_assert_eq!(&decode(schema, &encoded).unwrap(), &json);
                // The library rejects or changes a few values.
                let theirs = DynamicMessage::deserialize(kind.clone(), &mut serde_json::Deserializer::from_str(&json));
                if let Ok(theirs) = theirs && !["-0.0", "7.038531e-26"].iter().any(|odd| it.contains(odd)) {
                    prop_assert_eq!(&decode(schema, &[framed(&[0]), theirs.encode_to_vec()].concat()).unwrap(), &json);
                }
            }
        }
    }
}

#[test]
fn a_value_is_stored_exactly_or_rejected() {
    for (kind, given, stored) in [
        ("int64", "9007199254740993.0", Some("\"9007199254740993\"")),
        ("sint64", "\"-1.5e3\"", Some("\"-1500\"")),
        ("uint32", "-0", Some("0")),
        ("bytes", "\"-_8\"", Some("\"+/8=\"")),
        ("map<bool, int32>", r#"{"true": 0, "false": 1}"#, Some(r#"{"false":1,"true":0}"#)),
        ("uint64", "18446744073709551616", None),
        ("int64", "-9223372036854775809", None),
        ("int64", "9007199254740992.5", None),
        ("float", "1e-60", Some("0.0")),
        ("int32", "1e999999999", None),
        ("float", "\"1e39\"", None),
        ("double", "\"1e309\"", None),
    ] {
        let schema = message(&format!("{kind} a = 1;"));
        let result = encode(&schema, format!(r#"{{"a": {given}}}"#)).and_then(|it| decode(&schema, &it));
        match stored {
            Some(stored) => assert_eq!(result, Ok(format!(r#"{{"a":{stored}}}"#))),
            None => assert_fails(result, &format!("/a: expected a value of {kind}")),
        }
    }
    let schema = message(
        "int32 a = 1 [json_name = 'b']; int32 b = 2 [json_name = 'c']; oneof o { A x = 3; A y = 4; }",
    );
    assert_eq!(encode(&schema, r#"{"a": 1, "b": 2}"#).unwrap(), framed(b"\0\x08\x01\x10\x02"));
    assert_fails(encode(&schema, r#"{"b": 1, "c": 2}"#), "another value");
    assert_fails(encode(&schema, r#"{"x": {}, "y": {}}"#), "/y: another field of its oneof");
}

#[test]
fn concatenated_messages_are_merged() {
    let schema = parse(
        Protobuf,
        "message N { optional int32 a = 1; optional int32 b = 2; optional N n = 3; oneof o { N x = 4; N y = 5; }
         optional group G = 6 { repeated group H = 1 { map<int32, int32> m = 1; } } extensions 7 to 8; }
         extend N { optional N e = 7; optional string s = 8; }",
    );
    let parts = [
        r#"{"a": 1, "n": {"a": 1}, "x": {"a": 1}, "g": {"h": [{"m": {"10": 1, "9": 2}}]}, "[e]": {"a": 1}}"#,
        r#"{"y": {}}"#,
        r#"{"a": 2, "n": {"b": 2}, "x": {"b": 2}, "g": {"h": [{}]}, "[e]": {"b": 2}}"#,
    ];
    let payload = parts.map(|it| encode(&schema, it).unwrap()[6..].to_vec()).concat();
    assert_eq!(
        decode(&schema, &[framed(&[0]), payload].concat()).unwrap(),
        r#"{"a":2,"n":{"a":1,"b":2},"x":{"b":2},"g":{"h":[{"m":{"9":2,"10":1}},{"m":{}}]},"[e]":{"a":1,"b":2}}"#
    );
    assert_fails(decode(&schema, &framed(b"\0\x40\x01")), "/[s]: it has the wire type 0");
    let dense = [&b"\0\x3a\x80\x80\x20"[..], &b"\x78\0".repeat(1 << 18)].concat();
    assert_fails(decode(&schema, &framed(&dense)), "/[e]: it has more than 262144 values");
}
