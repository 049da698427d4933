mod indexes;
mod language;
mod values;

use std::sync::Arc;

use alluvium_schemas::{Encoder, Format::Protobuf, JsonStyle, Schema};
use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Map, Value, json};

use super::{assert_fails, decode, encode, framed, parse, problems, try_parse, with_stack};

fn message(body: &str) -> Arc<Schema> {
    parse(
        Protobuf,
        format!(
            "syntax = 'proto3'; package p; message M {{ {body} }} message A {{}} message B {{}} enum E {{ Z = 0; }}"
        ),
    )
}

#[test]
fn changes_that_break_the_wire_format_are_incompatible() {
    for (reader, writer, expected) in [
        ("int64 renamed = 1; string new = 2;", "int32 a = 1; string gone = 3;", ""),
        ("E a = 1;", "bool a = 1;", ""),
        ("sint32 a = 1;", "int32 a = 1;", "FIELD_KIND_CHANGED p.M.a"),
        ("string a = 1;", "bytes a = 1;", "FIELD_KIND_CHANGED p.M.a"),
        ("A a = 1;", "B a = 1;", "FIELD_NAMED_TYPE_CHANGED p.M.a"),
        ("int32 a = 1;", "repeated int32 a = 1;", "FIELD_LABEL_CHANGED p.M.a"),
        ("int32 a = 1;", "repeated int32 a = 1 [packed = false];", ""),
        ("map<string, int64> b = 1;", "map<string, int32> a = 1;", ""),
        ("map<string, double> a = 1;", "map<string, int32> a = 1;", "FIELD_KIND_CHANGED p.M.AEntry.value"),
        ("", "message N {}", "MESSAGE_REMOVED p.M.N"),
        ("oneof o { int32 a = 1; }", "oneof o { int32 a = 1; int32 b = 2; }", "ONEOF_FIELD_REMOVED p.M.b"),
        ("oneof o { int32 a = 1; int32 new = 2; }", "optional int32 a = 1;", ""),
        (
            "oneof o { int32 a = 1; int32 b = 2; }",
            "int32 a = 1; int32 b = 2;",
            "MULTIPLE_FIELDS_MOVED_TO_ONEOF p.M.o",
        ),
        (
            "oneof o { int32 a = 1; int32 b = 2; }",
            "oneof o { int32 a = 1; } int32 b = 2;",
            "FIELD_MOVED_TO_EXISTING_ONEOF p.M.o",
        ),
    ] {
        assert_eq!(problems(&message(reader), &message(writer)), expected, "{reader} reads {writer}");
    }
    let [required, none] =
        ["message M { required int32 a = 1; }", "message M {}"].map(|it| parse(Protobuf, it));
    assert_eq!(
        [problems(&required, &none), problems(&none, &required)],
        ["REQUIRED_FIELD_ADDED M.a", "REQUIRED_FIELD_REMOVED M.a"]
    );
    assert_eq!(problems(&none, &message("")), "PACKAGE_CHANGED /");
    assert_fails(decode(&required, &framed(b"\0")), "/a: the required field is missing");
    let with = |id: &str| {
        try_parse(
            Protobuf,
            "import 'id.proto'; message M { optional Id id = 1; }",
            &[("id.proto", &format!("message Id {{ optional {id} id = 1; }}"))],
        )
    };
    assert_eq!(problems(&with("string").unwrap(), &with("int32").unwrap()), "FIELD_KIND_CHANGED Id.id");
}

pub(super) const EVERYTHING: [&str; 2] = [
    r#"syntax = "proto3"; package a.b;
    import "google/protobuf/timestamp.proto"; import "confluent/meta.proto"; import "google/type/datetime.proto";
    option java_package = "com.\"x\"";
    // A comment.
    message M {
      message First {}
      map<string, First> by_name = 2 [json_name = "names"];
      message Second { message Third { sint64 n = 1; } }
      oneof choice { google.protobuf.Timestamp at = 1; google.type.DateTime local = 5; }
      optional string note = 3 [(confluent.field_meta) = { doc: "é", params: [{key: "b", value: "1"}, {key: "a", value: "2"}], tags: ["x", "y"] }];
      repeated Kind kinds = 4 [packed = false];
      enum Kind { option allow_alias = true; NONE = 0; ZERO = 0 [deprecated = true]; reserved 5 to max; }
      reserved 10 to 12, 20; reserved "old";
    }
    service S { rpc Call (stream M) returns (M); }"#,
    r#"message M {
      optional bytes b = 1 [default = "\x00\"a"]; optional string s = 2 [default = "\n'"]; optional double d = 3 [default = -inf];
      repeated group Item = 4 { required int32 n = 1 [default = -1]; }
      extensions 100 to max;
    }
    extend M { optional int32 more = 100; }"#,
];

#[test]
fn message_indexes_skip_map_entries_and_survive_a_descriptor() {
    let text = parse(Protobuf, EVERYTHING[0]);
    for schema in [parse(Protobuf, text.serialized().unwrap()), text] {
        let encoder = |name| Encoder::new(1, Arc::clone(&schema), Some(name), JsonStyle::Plain);
        let encoded = encoder("a.b.M.Second.Third").unwrap().encode(br#"{"n": "-1"}"#).unwrap();
        assert_eq!(encoded, framed(b"\x06\0\x02\0\x08\x01"));
        assert_eq!(decode(&schema, &encoded).unwrap(), r#"{"n":"-1"}"#);
        assert_fails(encoder("Fourth"), "it has: a.b.M, a.b.M.First");
        assert_fails(decode(&schema, &framed(b"\x02\x02")), "name no message");
        assert_fails(decode(&schema, &framed(b"\0\x1a\x01\xff")), "/note: the string is not UTF-8");
        assert_fails(decode(&schema, &framed(b"\0\x18\x01")), "/note: it has the wire type 0");
        assert_fails(encode(&schema, r#"{"nte": ""}"#), "nte");
    }
}

#[test]
fn any_is_unpacked_within_the_limits_and_json_encodes_to_the_same_message() {
    with_stack(|| {
        let imports = "import 'google/protobuf/any.proto'; import 'google/protobuf/duration.proto';";
        let fields = "google.protobuf.Any a = 1; map<int32, E> m = 2; repeated double d = 3; optional bytes b = 4; google.protobuf.Duration t = 5;";
        let schema = parse(
            Protobuf,
            format!("syntax = 'proto3'; {imports} message M {{ {fields} }} enum E {{ Z = 0; }}"),
        );
        let json = r#"{"a":{"@type":"type.googleapis.com/M","m":{},"d":[]},"m":{"-1":"Z","2":7},"d":[0.5,"NaN"],"b":"/w==","t":"1.500s"}"#;
        assert_eq!(decode(&schema, &encode(&schema, json).unwrap()).unwrap(), json);
        let sized = |tag: u8, bytes: &[u8]| {
            [&[tag, bytes.len() as u8 | 0x80, (bytes.len() >> 7) as u8], bytes].concat()
        };
        let packed = |url: &[u8], inner: &[u8]| sized(0x0a, &[sized(0x0a, url), sized(0x12, inner)].concat());
        let shown = |message: Vec<u8>| decode(&schema, &framed(&[&[0], &message[..]].concat()));
        assert_eq!(
            shown(packed(b"/Other", b"\xff")).unwrap(),
            r#"{"a":{"@type":"/Other","value":"/w=="},"m":{},"d":[]}"#
        );
        assert_fails(
            shown((0..1000).fold(Vec::new(), |inner, _| packed(b"/M", &inner))),
            "nested too deeply",
        );
    });
}

#[test]
fn imports_are_built_in_or_registered() {
    let names = "calendar_period color date datetime dayofweek decimal expr fraction interval latlng localized_text money month phone_number postal_address quaternion timeofday";
    let paths = names
        .split(' ')
        .map(|it| format!("google/type/{it}"))
        .chain(["meta", "type/variant", "types/decimal"].map(|it| format!("confluent/{it}")));
    parse(
        Protobuf,
        String::from_iter(paths.map(|it| format!("import '{it}.proto';")))
            + "message M { optional confluent.type.Decimal d = 1; }",
    );
    assert_fails(try_parse(Protobuf, "import 'Cargo.toml';", &[]), "add a reference");
    assert_fails(try_parse(Protobuf, "syntax = 'proto3';\r\nmessage M { Missing m = 1; }", &[]), "line 2:13");
    parse(Protobuf, "\u{feff}message M { optional int32 a = 1 [(undefined.rule).min = 1]; }");
    let other = [("x.proto", "syntax = 'proto3'; package other.v1; message X {}")];
    let schema = try_parse(
        Protobuf,
        "syntax = 'proto3'; package p; import 'x.proto'; message M { other.v1.X x = 1; }",
        &other,
    )
    .unwrap();
    parse(Protobuf, schema.inlined("").unwrap().as_str().unwrap());
}

#[test]
fn a_descriptor_with_an_unknown_syntax_is_rejected() {
    // In base64, a descriptor whose only field is the syntax `editions`.
    assert_fails(try_parse(Protobuf, "YghlZGl0aW9ucw==", &[]), "the syntax 'editions'");
}

#[test]
fn costly_schemas_and_records_are_rejected() {
    with_stack(|| {
        assert_fails(
            try_parse(Protobuf, &format!("option (a) = {}", "{a:".repeat(100_000)), &[]),
            "nested more than",
        );
        assert_fails(
            try_parse(Protobuf, &format!("message {} {{}}", "A".repeat(2000)), &[]),
            "type names of 1024 bytes",
        );
        let deep = (0..200).fold(Vec::new(), |inner, _| {
            [&[0x0a, inner.len() as u8 | 0x80, (inner.len() >> 7) as u8][..], &inner].concat()
        });
        assert_fails(decode(&message("M m = 1;"), &framed(&[&[0], &deep[..]].concat())), "nested too deeply");
        assert_fails(
            decode(&message(""), &framed(&[&[0][..], &[0x0b; 100_000]].concat())),
            "nested too deeply",
        );
    });
}

/// A label, a type and a value for each field number.
fn fields() -> impl Strategy<Value = Vec<(&'static str, (&'static str, Value))>> {
    let types = [
        ("int32", json!(-1)),
        ("uint64", json!("9")),
        ("bool", json!(true)),
        ("sint32", json!(1)),
        ("fixed32", json!(1)),
        ("float", json!(0.5)),
    ];
    let sized = [
        ("string", json!("é")),
        ("bytes", json!("/w==")),
        ("A", json!({})),
        ("map<string, int32>", json!({"k": 1})),
    ];
    vec((select(vec!["", "optional", "repeated"]), select([&types[..], &sized].concat())), 0..3)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn a_compatible_reader_decodes_the_data_of_the_writer(reader in fields(), writer in fields()) {
        let label = |label: &'static str, kind: &str| if kind.starts_with("map") { "" } else { label };
        let [ours, theirs] = [&reader, &writer].map(|fields| {
            message(&String::from_iter(fields.iter().zip(1..).map(|((it, (kind, _)), at)| format!("{} {kind} f{at} = {at};", label(it, kind)))))
        });
        let value = Map::from_iter(writer.iter().zip(1..).map(|((it, (kind, value)), at)| {
            (format!("f{at}"), if label(it, kind) == "repeated" { json!([value, value]) } else { value.clone() })
        }));
        let written = encode(&theirs, Value::from(value)).unwrap();
        if problems(&ours, &theirs).is_empty() {
            prop_assert_eq!(decode(&ours, &written).err(), None);
        }
    }
}
