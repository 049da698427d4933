//! Message indexes, as Confluent's serializers count them.

use std::sync::Arc;

use alluvium_formats::records::json::encode_base64;
use alluvium_schemas::{
    Encoder,
    Format::Protobuf,
    JsonStyle, Schema, normalized,
    registry::{Change, Image, NewSchema, Outcome},
    wire::{Part, Parts},
};
use prost::Message;
use prost_reflect::DescriptorPool;
use serde_json::json;

use crate::{framed, parse};

const WRITTEN: &str = "syntax = 'proto3'; message Order { map<string, string> labels = 1; message Created {} message Cancelled {} }";
/// Java's serializer prints this for the classes that protoc generates from `WRITTEN`.
const FROM_JAVA: &str = "syntax = 'proto3'; message Order { repeated .Order.LabelsEntry labels = 1;
    message LabelsEntry { option map_entry = true; string key = 1; string value = 2; } message Created {} message Cancelled {} }";

/// A descriptor with the messages in protoc's order.
fn compiled(name: &str, text: &str) -> String {
    let mut pool = DescriptorPool::new();
    pool.add_file_descriptor_proto(protox::file::File::from_source(name, text).expect("a file").into())
        .expect("a valid file");
    encode_base64(&pool.get_file_by_name(name).expect("the file").file_descriptor_proto().encode_to_vec())
}

/// The messages that the indexes 0, 0 to 0, 2 name.
fn nested(schema: &Schema) -> String {
    let name = |position: u8| {
        let value = framed(&[4, 0, 2 * position]);
        let framed = Parts::new(None, Some(&value), std::iter::empty()).framed(Part::Value).expect("a value");
        schema.record_name(&framed.expect("a frame")).expect("a message").replace("Order.", "")
    };
    [0, 1, 2].map(name).join(" ")
}

#[test]
fn indexes_count_what_the_client_declared() {
    let group = "message Order { optional group Item = 1 {} message Created {} message Cancelled {} }";
    for (text, expected) in [
        // The last position names no declared message, so it keeps its old meaning.
        (WRITTEN, "Created Cancelled Cancelled"),
        (group, "Created Cancelled Cancelled"),
        (FROM_JAVA, "LabelsEntry Created Cancelled"),
        (&compiled("order.proto", WRITTEN), "LabelsEntry Created Cancelled"),
        (&compiled("order.proto", group), "Item Created Cancelled"),
        (&normalized(FROM_JAVA).unwrap(), "Created Cancelled LabelsEntry"),
        (&normalized(&compiled("default", WRITTEN)).unwrap(), "Created Cancelled LabelsEntry"),
    ] {
        let schema = parse(Protobuf, text);
        assert_eq!(nested(&schema), expected, "{text}");
        let position = expected.split(' ').position(|it| it == "Cancelled").unwrap() as u8;
        for schema in [parse(Protobuf, schema.serialized().unwrap()), Arc::clone(&schema)] {
            let encoded = Encoder::new(1, schema, Some("Cancelled"), JsonStyle::Plain).unwrap().encode(b"{}");
            assert_eq!(encoded.unwrap(), framed(&[4, 0, 2 * position]), "{text}");
        }
    }
    assert_eq!(normalized(&compiled("order.proto", WRITTEN)), None);
}

#[test]
fn another_spelling_of_an_earlier_version_does_not_become_the_latest() {
    let mut image = Image::default();
    let later = format!("{WRITTEN} message Invoice {{}}");
    let generated = compiled("order.proto", WRITTEN);
    for (text, expected) in [(WRITTEN, (1, 1)), (&later, (2, 2)), (&generated, (3, 1)), (FROM_JAVA, (3, 1))] {
        let schema = NewSchema { format: Protobuf, text: text.into(), ..NewSchema::default() };
        let decision = image.decide(&Change::Register { subject: "s".into(), schema }).unwrap();
        assert!(
            matches!(decision.outcome, Outcome::Registered { id, version } if (id, version) == expected),
            "{text}"
        );
        for record in decision.records {
            let value: serde_json::Value = serde_json::from_slice(record.value.as_ref().unwrap()).unwrap();
            assert_eq!(value.get("fingerprint"), None, "an older node would compare it with its own");
            image.apply(Some(&record.key), record.value.as_deref());
        }
    }
    assert_eq!(Vec::from_iter(image.versions("s", false).map(|it| it.entry.id)), [1, 2]);
}

#[test]
fn a_spelling_is_found_without_parsing_the_stored_versions() {
    let mut image = Image::default();
    let new = |text: &str| NewSchema { format: Protobuf, text: text.into(), ..NewSchema::default() };
    let register = Change::Register { subject: "s".into(), schema: new(WRITTEN) };
    for record in image.decide(&register).unwrap().records {
        image.apply(Some(&record.key), record.value.as_deref());
    }
    let found = image.look_up_spelling("s", &new(FROM_JAVA), false).unwrap();
    assert!(image.cached(&found.original.entry).is_none());
}

#[test]
fn a_descriptor_is_stored_as_text_that_protoc_counts_in_the_same_way() {
    let text = "message Order { map<int32, int32> a = 1; message Created {} map<int32, int32> b = 2; }";
    assert_eq!(nested(&parse(Protobuf, compiled("order.proto", text))), "AEntry Created BEntry");
}

#[test]
fn a_stored_version_matches_only_spellings_with_its_indexes() {
    let mut image = Image::default();
    for (id, text) in [(1, WRITTEN), (2, FROM_JAVA)] {
        let key = json!({"keytype": "SCHEMA", "subject": "s", "version": id, "magic": 1});
        // Older versions stored this fingerprint for both.
        let value = json!({"subject": "s", "version": id, "id": id, "schemaType": "PROTOBUF", "schema": text, "fingerprint": "a58dac2724303f2154d971f696049608219f4675"});
        image.apply(Some(key.to_string().as_bytes()), Some(value.to_string().as_bytes()));
    }
    for (text, id) in [
        (format!("// A comment.\n{WRITTEN}"), 1),
        (parse(Protobuf, WRITTEN).serialized().unwrap(), 1),
        (normalized(FROM_JAVA).unwrap(), 1),
        (compiled("order.proto", WRITTEN), 2),
    ] {
        let new = NewSchema { format: Protobuf, text, ..NewSchema::default() };
        assert_eq!(image.look_up("s", &new, false).unwrap().entry.id, id, "{}", new.text);
    }
}
