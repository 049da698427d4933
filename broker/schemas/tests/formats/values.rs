//! Every value survives JSON, encoding and decoding. The generators write Avro's bytes themselves.

use std::sync::Arc;

use alluvium_schemas::{
    Encoder,
    Format::{Avro, Json},
    JsonStyle,
    wire::{Part, Parts},
};
use proptest::{
    collection::{btree_set, vec},
    prelude::*,
    sample::select,
};
use serde_json::{Value, json};

use super::{assert_fails, decode, encode, framed, parse, with_stack};

fn varint(number: i64) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::encode_varint(((number << 1) ^ (number >> 63)) as u64, &mut bytes);
    bytes
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [&varint(bytes.len() as i64), bytes].concat()
}

fn decimal(precision: u32, scale: u32) -> Value {
    json!({"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale})
}

fn record(name: &str, of: &Value) -> Value {
    json!({"type": "record", "name": name, "fields": [{"name": "f", "type": of}]})
}

/// A schema, and the bytes of one of its values.
fn avro_values() -> impl Strategy<Value = (Value, Vec<u8>)> {
    let floats =
        prop_oneof![any::<f32>(), select(vec![-0.0, f32::NAN, f32::INFINITY, f32::MAX, 7.038531e-26])];
    let doubles =
        prop_oneof![any::<f64>(), -180.0..180.0, select(vec![-0.0, f64::NAN, f64::NEG_INFINITY, 5e-324])];
    let longs = prop_oneof![any::<i64>(), select(vec![i64::MIN, i64::MAX, 0])];
    let plain = prop_oneof![
        any::<bool>().prop_map(|it| (json!("boolean"), vec![it.into()])),
        any::<i32>().prop_map(|it| (json!("int"), varint(it.into()))),
        longs.prop_map(|it| (json!("long"), varint(it))),
        floats.prop_map(|it| (json!("float"), it.to_bits().swap_bytes().to_be_bytes().to_vec())),
        doubles.prop_map(|it| (json!("double"), it.to_bits().swap_bytes().to_be_bytes().to_vec())),
        vec(any::<char>(), 0..6).prop_map(|it| (json!("string"), sized(String::from_iter(it).as_bytes()))),
        vec(any::<u8>(), 0..6).prop_map(|it| (json!("bytes"), sized(&it))),
        (0..2_i64).prop_map(|it| (json!({"type": "enum", "name": "E", "symbols": ["null", "NaN"]}), varint(it))),
        (1..255_u8, vec(any::<u8>(), 0..15), 0..=38_u32)
            .prop_map(|(first, rest, scale)| (decimal(38, scale), sized(&[vec![first], rest].concat()))),
        (any::<i128>(), 2..127_u32, 38..40_u32).prop_map(|(number, shift, precision): (i128, u32, u32)| {
            let of = json!({"type": "fixed", "name": "F", "size": 16, "logicalType": "decimal", "precision": precision, "scale": 9});
            (of, (number >> shift).to_be_bytes().to_vec())
        }),
    ];
    plain.prop_recursive(4, 16, 1, |inner| {
        let keys = btree_set(select(vec!["", "map", "null", "é\n"]), 1..3);
        let others = btree_set(select(vec!["null", "int", "float", "double", "string"]), 0..4);
        (inner, 0..4, keys, others).prop_map(|((of, bytes), kind, keys, mut others)| match kind {
            0 => (json!({"type": "array", "items": of}), [vec![4], bytes.repeat(2), vec![0]].concat()),
            1 => {
                let entries = keys.iter().flat_map(|it| [sized(it.as_bytes()), bytes.clone()].concat());
                (
                    json!({"type": "map", "values": of}),
                    [varint(keys.len() as i64), entries.collect(), vec![0]].concat(),
                )
            }
            2 if !of.is_array() => {
                others.retain(|it| of != *it);
                let bytes = [varint(others.len() as i64), bytes].concat();
                (others.into_iter().map(Value::from).chain([of]).collect(), bytes)
            }
            _ => (record(&format!("R{}", of.to_string().len()), &of), bytes),
        })
    })
}

fn json_texts() -> impl Strategy<Value = String> {
    let plain = prop_oneof![
        "-?(0|[1-9][0-9]{0,30})(\\.[0-9]{1,30})?([eE][-+]?[0-9]{1,3})?",
        "null|true|false|-0\\.0",
        vec(any::<char>(), 0..6).prop_map(|it| json!(String::from_iter(it)).to_string()),
    ];
    plain.prop_recursive(3, 12, 3, |inner| {
        let entry = (0..3, inner.clone()).prop_map(|(key, value)| format!("\"{key}\" : {value}"));
        prop_oneof![
            vec(inner, 0..3).prop_map(|it| format!("[ {}]", it.join(",\n"))),
            vec(entry, 0..4).prop_map(|it| format!("{{{} }}", it.join(","))),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn avro_values_survive((of, payload) in avro_values()) {
        let schema = parse(Avro, record("Top", &of));
        for style in [JsonStyle::Plain, JsonStyle::Specified] {
            let value = framed(&payload);
            let parts = Parts::new(None, Some(&value), std::iter::empty());
            let json = schema.decode(&parts.framed(Part::Value).unwrap().unwrap(), style).unwrap();
            let encoded = Encoder::new(1, Arc::clone(&schema), None, style).unwrap().encode(&json);
            prop_assert_eq!(encoded, Ok(framed(&payload)), "{}", String::from_utf8_lossy(&json));
        }
    }

    #[test]
    fn a_decimal_number_keeps_its_digits(whole in -(10_i128.pow(28))..10_i128.pow(28), fraction in 0..1_000_000_000) {
        let text = format!("{whole}.{fraction:09}");
        for precision in [38, 76] {
            let encoded = encode(&parse(Avro, decimal(precision, 9)), &text).unwrap();
            prop_assert_eq!(decode(&parse(Avro, decimal(38, 9)), &encoded), Ok(format!("\"{text}\"")));
        }
    }

    #[test]
    fn json_values_survive_and_parse_as_in_serde(text in json_texts(), at: usize, byte in select(&b"[]{},:\"\\0-.e \x0c"[..])) {
        let schema = parse(Json, format!(r#"{{"const": {text}}}"#));
        prop_assert_eq!(decode(&schema, &encode(&schema, &text).unwrap()), Ok(text.clone()));
        let mut damaged = text.clone().into_bytes();
        alluvium_schemas::fuzz(&damaged);
        damaged[at % text.len()] = byte;
        alluvium_schemas::fuzz(&damaged);
    }

    #[test]
    fn json_schema_tells_neighbouring_integers_apart(number: i128, shift in 8..120) {
        let number: i128 = number >> shift;
        for keyword in ["const", "maximum"] {
            let schema = parse(Json, format!(r#"{{"type": "integer", "{keyword}": {number}}}"#));
            let same = format!("{number}.0");
            prop_assert!(encode(&schema, same).is_ok() && encode(&schema, number + 1).is_err());
        }
        prop_assert_eq!(encode(&parse(Json, json!({"type": "number", "multipleOf": 3})), number).is_ok(), number % 3 == 0);
    }
}

#[test]
fn a_bare_number_gets_the_branch_that_keeps_it() {
    let records = json!([record("A", &json!(["null", "float"])), record("B", &json!("double"))]);
    for (union, value, expected) in [
        (json!(["float", "double"]), "94.95886283158103", r#"{"double":94.95886283158103}"#),
        (json!(["float", "double"]), "0.12345678901234567890123", r#"{"double":0.12345678901234568}"#),
        (json!(["float", "double"]), "1.5", r#"{"float":1.5}"#),
        (json!(["double", "long"]), "9007199254740993", r#"{"long":9007199254740993}"#),
        (json!(["int", "double"]), "-0.0", r#"{"double":-0.0}"#),
        (json!(["float", "string"]), "0.123456789", r#"{"float":0.12345679}"#),
        (records, r#"{"f":0.123456789}"#, r#"{"B":{"f":0.123456789}}"#),
    ] {
        let schema = parse(Avro, union);
        assert_eq!(decode(&schema, &encode(&schema, value).unwrap()).as_deref(), Ok(expected));
    }
}

#[test]
fn a_number_that_would_change_is_rejected() {
    for (of, value) in [
        (json!("long"), "1.00000000000000000001"),
        (json!("long"), "9223372036854775808"),
        (json!("int"), "1e-999"),
        (json!("float"), "1e39"),
        (json!("double"), "1e999"),
        (decimal(30, 2), "1.50000000000000000001"),
        (decimal(30, 2), "1e99999999999999999999"),
    ] {
        assert_fails(encode(&parse(Avro, record("R", &of)), format!(r#"{{"f":{value}}}"#)), "/f: expected");
    }
    assert_fails(encode(&parse(Json, json!({"type": "integer"})), "9007199254740992.5"), "expected integer");
}

#[test]
fn a_float_is_rounded_and_a_wide_decimal_keeps_its_bytes() {
    for (of, value, expected) in [
        (json!("float"), "1e-60", "0.0"),
        (json!("double"), format!("0.{}", "3".repeat(3000)).as_str(), "0.3333333333333333"),
        (decimal(76, 0), r#""7""#, r#""7""#),
        (json!([decimal(9, 2), "string"]), r#""12E3""#, r#"{"string":"12E3"}"#),
    ] {
        let schema = parse(Avro, of);
        assert_eq!(decode(&schema, &encode(&schema, value).unwrap()).as_deref(), Ok(expected));
    }
}

#[test]
fn a_double_with_more_digits_is_its_shortest_form() {
    let price = parse(Json, json!({"type": "number", "multipleOf": 0.01, "minimum": 19.99}));
    for printed in ["19.989999999999998", "1.998999999999999844e+01"] {
        assert!(encode(&price, printed).is_ok());
        assert_eq!(encode(&parse(Avro, decimal(9, 2)), printed), Ok(framed(b"\x04\x07\xcf")));
    }
}

#[test]
fn the_deepest_value_survives_with_its_branches_named() {
    with_stack(|| {
        let schema = parse(Avro, record("R", &json!(["int", "R"])));
        let bytes = framed(&[vec![2; 99], vec![0, 0]].concat());
        assert_eq!(encode(&schema, decode(&schema, &bytes).unwrap()), Ok(bytes));
    });
}
