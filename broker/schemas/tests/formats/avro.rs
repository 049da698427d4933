use alluvium_schemas::Format::Avro;
use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Map, Value, json};

use super::{assert_fails, decode, encode, framed, parse, problems, try_parse, with_stack};

fn record(name: &str, fields: Value) -> Value {
    json!({"type": "record", "name": name, "fields": fields})
}

fn of_field(of: Value) -> Value {
    record("R", json!([{"name": "f", "type": of}]))
}

#[test]
fn resolution_follows_the_specification() {
    let symbols = |symbols: Value, default: Value| json!({"type": "enum", "name": "E", "symbols": symbols, "default": default});
    let decimal = |precision, scale| json!({"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale});
    let list = |value| {
        record("Node", json!([{"name": "next", "type": ["null", "Node"]}, {"name": "value", "type": value}]))
    };
    let point = record("Point", json!([{"name": "x", "type": "int"}]));
    let cases = [
        (json!("long"), json!("int"), ""),
        (json!("int"), json!("long"), "TYPE_MISMATCH /"),
        (json!(["null", "double"]), json!("float"), ""),
        (json!("string"), json!(["null", "string"]), "TYPE_MISMATCH /"),
        (json!(["null", "int"]), json!(["int", "string"]), "MISSING_UNION_BRANCH /"),
        (
            symbols(json!(["A"]), json!(null)),
            symbols(json!(["A", "B"]), json!(null)),
            "MISSING_ENUM_SYMBOLS /",
        ),
        (symbols(json!(["A"]), json!("A")), symbols(json!(["A", "B"]), json!(null)), ""),
        (decimal(9, 3), decimal(9, 2), "DECIMAL_MISMATCH /"),
        (decimal(12, 2), decimal(9, 2), ""),
        (list("long"), list("int"), ""),
        (list("int"), list("long"), "TYPE_MISMATCH /value"),
        (record("New", json!([])), record("Old", json!([])), "NAME_MISMATCH /"),
        (
            json!({"type": "record", "name": "New", "aliases": ["Old"], "fields": []}),
            record("Old", json!([])),
            "",
        ),
        (record("R", json!([{"name": "g", "aliases": ["f"], "type": "int"}])), of_field(json!("int")), ""),
        (of_field(json!("int")), record("R", json!([])), "READER_FIELD_MISSING_DEFAULT_VALUE /f"),
        (
            record("R", json!([{"name": "f", "type": "int", "default": null}])),
            record("R", json!([])),
            "READER_FIELD_MISSING_DEFAULT_VALUE /f",
        ),
        (
            record("R", json!([{"name": "b", "type": point}, {"name": "a", "type": "Point"}])),
            record("R", json!([{"name": "a", "type": point}, {"name": "b", "type": "Point"}])),
            "",
        ),
        (
            record(
                "R",
                json!([{"name": "a", "type": "int"}, {"name": "b", "type": {"type": "map", "values": "int"}}]),
            ),
            record(
                "R",
                json!([{"name": "a", "type": "string"}, {"name": "b", "type": {"type": "map", "values": "long"}}]),
            ),
            "TYPE_MISMATCH /a, TYPE_MISMATCH /b/values",
        ),
    ];
    for (reader, writer, expected) in cases {
        assert_eq!(
            problems(&parse(Avro, &reader), &parse(Avro, &writer)),
            expected,
            "{reader} reads {writer}"
        );
    }
}

#[test]
fn a_change_inside_a_reference_counts_and_a_diamond_is_defined_once() {
    let with = |id: &str| {
        let base = record("Id", json!([{"name": "id", "type": id}])).to_string();
        let [left, right] =
            ["Left", "Right"].map(|name| record(name, json!([{"name": "id", "type": "Id"}])).to_string());
        let top = record("Top", json!([{"name": "l", "type": "Left"}, {"name": "r", "type": "Right"}]));
        try_parse(Avro, &top.to_string(), &[("Id", &base), ("Left", &left), ("Right", &right)]).unwrap()
    };
    assert_eq!(problems(&with("int"), &with("long")), "TYPE_MISMATCH /l/id/id");
    assert_eq!(problems(&parse(Avro, with("int").inlined("").unwrap()), &with("int")), "");
}

#[test]
fn what_java_accepts_is_accepted() {
    let suit = json!({"type": "enum", "name": "Suit", "symbols": ["A", "B"], "default": 1});
    let card = |first: &Value, second: &Value| {
        let fields = json!([{"name": "a", "type": ["null", first]}, {"name": "b", "type": second}, {"name": "c", "type": "float", "default": "1.5"}]);
        parse(Avro, record("game.Card", fields))
    };
    let usual = card(&suit, &json!("Suit"));
    for schema in
        [card(&json!("Suit"), &suit), card(&json!({"type": "game.Suit"}), &suit), card(&suit, &suit)]
    {
        assert_eq!(encode(&schema, r#"{"a":"B","b":"A"}"#), Ok(framed(b"\x02\x02\0\0\0\xc0\x3f")));
        assert_eq!(problems(&schema, &usual), "");
        assert_eq!(schema.inlined(""), usual.inlined(""));
    }
    assert_fails(try_parse(Avro, &json!(["Suit", suit]).to_string(), &[]), "contains 'Suit' twice");
}

#[test]
fn errors_name_their_place() {
    for (schema, words) in [
        (of_field(json!("strng")), "/f: the type 'strng' is not defined"),
        (of_field(json!(["int", "int"])), "/f/1: the union contains 'int' twice"),
        (of_field(record("R", json!([]))), "'R' is defined twice"),
        (record("R", json!([{"name": "a-b", "type": "int"}])), "'a-b' is not a valid name"),
        (json!({"type": "array"}), "'items' is missing"),
    ] {
        assert_fails(try_parse(Avro, &schema.to_string(), &[]), words);
    }
    assert_fails(try_parse(Avro, "{\r\n\"type\" 1", &[]), "line 2 column");
}

#[test]
fn values_have_the_bytes_of_the_specification() {
    let fields = json!([{"name": "a", "type": "long"}, {"name": "b", "type": "string"}, {"name": "c", "type": ["null", "int"], "default": null}]);
    let price = json!({"type": "fixed", "name": "Price", "size": 3, "logicalType": "decimal", "precision": 6, "scale": 2});
    let cases: [(_, _, &[u8]); 7] = [
        (record("R", fields.clone()), r#"{"a":27,"b":"foo","c":-64}"#, b"\x36\x06foo\x02\x7f"),
        (json!({"type": "array", "items": "long"}), "[3,27]", b"\x04\x06\x36\0"),
        (json!(["int", "long"]), r#"{"long":64}"#, b"\x02\x80\x01"),
        (json!("float"), "1.5", b"\0\0\xc0\x3f"),
        (json!("double"), r#""-Infinity""#, b"\0\0\0\0\0\0\xf0\xff"),
        (json!("bytes"), r#""aÿ""#, b"a\xff"),
        (price.clone(), r#""-0.05""#, b"\xff\xff\xfb"),
    ];
    for (schema, json, bytes) in cases {
        let schema = parse(Avro, schema);
        assert_eq!(encode(&schema, json), Ok(framed(bytes)));
        assert_eq!(decode(&schema, &framed(bytes)).as_deref(), Ok(json));
        assert_fails(encode(&schema, r#"{"unknown":1}"#), "does not match schema 1");
    }
    let schema = parse(Avro, record("R", fields));
    assert_eq!(encode(&schema, r#"{"a":1.0,"b":""}"#), Ok(framed(b"\x02\0\0")));
    assert_eq!(encode(&schema, r#"{"a":1,"b":"","c":{"int":1}}"#), Ok(framed(b"\x02\0\x02\x02")));
    assert_fails(encode(&schema, r#"{"a":1,"b":"","C":1}"#), "/C: the schema has no such field");
    assert_fails(encode(&parse(Avro, price), "0.001"), "2 of them after the point");
    assert_fails(decode(&schema, &framed(b"\x02\x02\xff\0")), "/b: the string is not UTF-8");
    assert_fails(decode(&schema, &framed(b"\x02\0\x04")), "/c: the union index 2");
    assert_fails(decode(&schema, &framed(b"\x02\0\0\0")), "1 bytes follow");
}

#[test]
fn costly_schemas_and_records_are_rejected() {
    with_stack(|| {
        assert_fails(try_parse(Avro, &r#"{"type":"array","items":"#.repeat(20_000), &[]), "nested more than");
        let nulls = parse(Avro, json!({"type": "array", "items": "null"}));
        assert_fails(decode(&nulls, &framed(b"\xfe\xff\xff\xff\xff\xff\xff\xff\x7f\0")), "too many steps");
        assert_fails(
            decode(&parse(Avro, of_field(json!(["null", "R"]))), &framed(&[2; 100_000])),
            "nested too deeply",
        );
        assert_fails(decode(&parse(Avro, of_field(json!("R"))), &framed(b"")), "nested too deeply");
        // Each type has two of the one before, so a default doubles with each.
        let doubling = (1..60).map(|at| {
            let field = |name| json!({"name": name, "type": format!("T{}", at - 1), "default": {}});
            record(&format!("T{at}"), json!([field("a"), field("b")]))
        });
        let all = Value::from_iter([record("T0", json!([]))].into_iter().chain(doubling));
        assert_fails(try_parse(Avro, &all.to_string(), &[]), "too many steps");
    });
}

/// A schema from few parts, so that two are often compatible. Names depend on the depth, so a union has one record at most.
fn schemas(depth: usize) -> BoxedStrategy<Value> {
    let plain = select(vec!["null", "int", "long", "double", "string"]).prop_map(Value::from).boxed();
    if depth == 0 {
        return plain;
    }
    let field = (schemas(depth - 1), any::<bool>());
    let fields = vec(field, 0..3).prop_map(move |fields| {
        let fields = fields.into_iter().enumerate().map(|(at, (of, has_default))| {
            let mut field = json!({"name": format!("f{at}"), "type": of});
            if has_default {
                field["default"] = sample(&field["type"], 0);
            }
            field
        });
        record(&format!("R{depth}"), fields.collect())
    });
    let union =
        (plain.clone(), plain.clone()).prop_map(|(a, b)| if a == b { json!([a]) } else { json!([a, b]) });
    prop_oneof![plain, union, schemas(depth - 1).prop_map(|it| json!({"type": "array", "items": it})), fields]
        .boxed()
}

/// A value of the schema, with unions that name no branch.
fn sample(schema: &Value, choice: usize) -> Value {
    match (schema, schema["type"].as_str().or(schema.as_str())) {
        (Value::Array(branches), _) => sample(&branches[choice % branches.len()], choice / 2),
        (_, Some("array")) => {
            json!([sample(&schema["items"], choice), sample(&schema["items"], choice / 3 + 1)])
        }
        (_, Some("record")) => {
            let fields = schema["fields"].as_array().into_iter().flatten().zip(1..);
            Map::from_iter(fields.map(|(it, at)| {
                (it["name"].as_str().unwrap_or_default().into(), sample(&it["type"], choice / at))
            }))
            .into()
        }
        (_, Some("int")) => json!(i32::MIN),
        (_, Some("long")) => json!(1_i64 << 40),
        (_, Some("double")) => json!(0.5),
        (_, Some("string")) => json!("text"),
        _ => Value::Null,
    }
}

/// Drops the fields that the reader lacks, as a reader does.
fn projected(reader: &Value, value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(|it| projected(&reader["items"], it)).collect(),
        Value::Object(fields) => {
            let known =
                |name: &str| reader["fields"].as_array().into_iter().flatten().find(|it| it["name"] == name);
            Map::from_iter(
                fields
                    .into_iter()
                    .filter_map(|(name, it)| Some((name.clone(), projected(&known(&name)?["type"], it)))),
            )
            .into()
        }
        other => other,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]

    #[test]
    fn a_compatible_reader_takes_the_data_of_the_writer(reader in schemas(2), writer in schemas(2), choice: usize) {
        // Two fields may have defined the same record.
        let [Ok(ours), Ok(theirs)] = [&reader, &writer].map(|it| try_parse(Avro, &it.to_string(), &[])) else { return Ok(()) };
        let value = sample(&writer, choice);
        let written = encode(&theirs, &value).unwrap();
        prop_assert_eq!(encode(&theirs, decode(&theirs, &written).unwrap()), Ok(written));
        prop_assert_eq!(problems(&theirs, &theirs), "");
        if problems(&ours, &theirs).is_empty() {
            let read = encode(&ours, projected(&reader, value));
            prop_assert!(read.is_ok(), "{:?}", read);
        }
    }
}
