//! Compares what Avro, JSON Schema and the image count as their memory with what they allocate, for dense inputs.

use allocation_counter::measure;
use alluvium_schemas::{
    Format::{self, Avro, Json},
    Reference,
    limits::SMALL_WORK_BYTES,
    registry::{Change, Code, Image, MemoryLimits, Mode, NewSchema},
};
use proptest::{prelude::*, sample::select};
use serde_json::json;

use super::{assert_fails, decode, encode, framed, parse, try_parse};

/// The shortest forms of values. `#` becomes a number that differs for each.
const VALUES: [&str; 8] =
    ["0", "-0", "#", r#""""#, "[[[[#]]]]", "{}", r#"{"":{"":#}}"#, r#"{"a":"","a":#e18}"#];
/// Each has `@` for a list of the parts after it, in which `%` is one of `VALUES`.
const SCHEMAS: [(Format, &str, &str); 17] = [
    (Avro, r#"{"type":"int","a":[@]}"#, "%"),
    (Avro, r#"{"type":"enum","name":"E","symbols":[@]}"#, r#""a#""#),
    (Avro, r#"{"type":"fixed","name":"F","size":1,"aliases":[@]}"#, r#""""#),
    (Avro, r#"{"type":"record","name":"~.R","fields":[@]}"#, r#"{"name":"a#","type":["R"],"default":%}"#),
    (
        Avro,
        r#"{"type":"record","name":"~.R","fields":[{"name":"a","type":[@]}]}"#,
        r#"{"type":"enum","name":"a#","symbols":["a"]}"#,
    ),
    (Avro, "[@]", r#"{"type":"record","name":"a#","fields":[{"name":"a","type":[],"aliases":[""]}]}"#),
    (Json, r#"{"enum":[@]}"#, "%"),
    (Json, r#"{"const":[@]}"#, "%"),
    (Json, r#"{"examples":[@]}"#, "%"),
    (Json, r#"{"allOf":[@]}"#, "{}"),
    (Json, r#"{"oneOf":[@]}"#, r#"{"const":%}"#),
    (Json, r#"{"anyOf":[@]}"#, r#"{"required":[""],"properties":{"":{}},"dependencies":{"":[""],"a":{}}}"#),
    (Json, r#"{"required":[@]}"#, r##""#""##),
    (Json, r#"{"properties":{@}}"#, r##""#":{"minimum":0.5}"##),
    (Json, r#"{"dependencies":{"a":[@]}}"#, r#""""#),
    (Json, r#"{"dependencies":{@}}"#, r##""#":[""]"##),
    (Json, r#"{"$id":"~/","allOf":[@]}"#, r##"{"$id":"#","$anchor":"a"}"##),
];

fn list(part: &str, count: usize) -> String {
    Vec::from_iter((0..count).map(|at| part.replace('#', &at.to_string()))).join(",")
}

fn schema_text(index: usize, value: &str, count: usize) -> String {
    let (_, frame, part) = SCHEMAS[index];
    frame.replace('~', &"n".repeat(1000)).replace('@', &list(&part.replace('%', value), count))
}

fn change(image: &mut Image, change: &Change) -> Result<(), Code> {
    let decision = image.decide(change).map_err(|it| it.code)?;
    for record in &decision.records {
        image.apply(Some(&record.key), record.value.as_deref());
    }
    Ok(())
}

fn registration(subject: &str, metadata: String) -> Change {
    let schema = NewSchema { text: "int".into(), metadata: Some(metadata), ..NewSchema::default() };
    Change::Register { subject: subject.into(), schema }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 20, ..ProptestConfig::default() })]

    #[test]
    fn a_schema_takes_no_more_than_it_counts(value in select(&VALUES[..]), count in 1..300_usize) {
        for (index, (format, frame, _)) in SCHEMAS.into_iter().enumerate() {
            let text = schema_text(index, value, count);
            let mut schema = None;
            let used = measure(|| schema = Some(parse(format, &text)));
            let counted = schema.unwrap().memory();
            prop_assert!(used.bytes_current as usize <= counted, "{}: {:?} > {}", frame, used, counted);
            prop_assert!(used.bytes_max as usize <= 4000 + 300 * text.len(), "{}: {:?} for {}", frame, used, text.len());
        }
    }

    #[test]
    fn a_payload_takes_no_more_than_its_turn_covers(count in 1..600_usize) {
        let unique = parse(Json, json!({"uniqueItems": true, "allOf": [{"items": {}}], "unevaluatedItems": {}}));
        let avro = parse(Avro, json!({"type": "array", "items": ["float", "double", "string"]}));
        for (schema, value) in VALUES.into_iter().flat_map(|it| [(&unique, it), (&avro, it)]) {
            let text = format!("[{}]", list(value, count));
            let tree = 48 * (1 + text.matches([',', ':', '[', '{']).count()) + text.len();
            let used = measure(|| drop(encode(schema, &text)));
            prop_assert!(used.bytes_max as usize <= 1000 + 2 * tree, "{}: {:?} for {}", value, used, tree);
        }
    }

    #[test]
    fn an_image_takes_no_more_than_it_counts(value in select(&VALUES[..]), count in 0..40_usize, name in select(vec![1, 1000])) {
        for kind in 0..5 {
            let mut image = Image::default();
            change(&mut image, &Change::Configure { subject: None, config: Some(r#"{"compatibilityLevel":"NONE"}"#.into()) }).unwrap();
            for at in 0..10 {
                change(&mut image, &registration(&format!("r{at}"), "{}".into())).unwrap();
            }
            let before = image.memory();
            let used = measure(|| for at in 0..40 {
                let subject = format!("{at:0name$}");
                let metadata = format!(r#"{{"at":{at},"a":[{}]}}"#, list(value, count));
                let next = match kind {
                    0 => registration(&subject, metadata),
                    1 => registration("same", metadata),
                    2 => Change::Configure { config: Some(json!({"compatibilityGroup": subject}).to_string()), subject: Some(subject) },
                    3 => Change::SetMode { subject: Some(subject), mode: Some(Mode::ReadOnly), is_forced: false },
                    _ => {
                        let references = (0..10).map(|it| Reference { name: at.to_string(), subject: format!("r{it}"), version: 1 });
                        Change::Register { subject, schema: NewSchema { text: "int".into(), references: references.collect(), ..NewSchema::default() } }
                    }
                };
                change(&mut image, &next).unwrap();
            });
            let counted = image.memory() - before;
            prop_assert!(used.bytes_current as usize <= counted, "{}: {:?} > {}", kind, used, counted);
        }
    }
}

#[test]
fn patterns_take_no_more_than_they_count() {
    let text = String::from_iter((0..600_u32).map(|it| if it.pow(3) % 7 < 3 { 'a' } else { 'b' }));
    for pattern in [
        "a",
        r"^\p{L}+$",
        "[ab]*a[ab]{20}c",
        "^.{0,55}$",
        "^.{0,450}$",
        &"(?=[ab]+c?)".repeat(40),
        r"^(\p{L})+$",
        r"^(?<a>\p{L})+$",
        "(?:(?=)|c){900000}",
        "^(?!(?:(?=)|c){900000})",
        r"((?:(?=)|c){900})\g<1>{900}",
        r"(\pL\g<1>?)",
        &format!("(?=a){}a*(?!a)", r"\pL".repeat(200)),
        "(?:(?:(?=)|c){30}.)*(?=)",
        &format!("{}[ab]{{4}}{{4}}{{4}}{{4}}|a", "([ab]?)".repeat(200)),
    ] {
        let mut schema = None;
        let used =
            measure(|| drop(encode(schema.insert(parse(Json, json!({"pattern": pattern}))), json!(text))));
        let counted = schema.unwrap().memory();
        assert!(used.bytes_current as usize <= counted, "{pattern}: {used:?} > {counted}");
    }
}

#[test]
fn what_grows_when_it_is_parsed_or_shown_has_a_limit() {
    assert_fails(try_parse(Avro, &schema_text(3, "0", 9000), &[]), "full names of the types");
    assert_fails(try_parse(Json, &schema_text(16, "0", 5000), &[]), "absolute URIs");
    let many = format!("[{}0]", "0,".repeat(1 << 19));
    let used = measure(|| assert_fails(encode(&parse(Json, "{}"), &many), "more than 524288 JSON values"));
    assert!(used.bytes_max < 2 * many.len() as u64);
    let escapes = framed(&vec![0; 3 << 20]);
    let used = measure(|| assert_fails(decode(&parse(Avro, "bytes"), &escapes), "as JSON"));
    assert!(used.bytes_max < SMALL_WORK_BYTES as u64);
    assert_fails(parse(Avro, schema_text(0, VALUES[6], 40_000)).inlined(""), "too large");
}

#[test]
#[ignore = ".ci/run long"]
fn a_stored_schema_may_exceed_the_limits_for_new_ones() {
    for (format, text) in [(Avro, schema_text(3, "0", 9000)), (Json, schema_text(16, "0", 5000))] {
        let mut image = Image::default();
        let schema = NewSchema { format, text: format!("{text}\n"), ..NewSchema::default() };
        let again = Change::Register { subject: "s".into(), schema };
        assert_eq!(change(&mut image, &again), Err(Code::INVALID_SCHEMA));
        let key = json!({"keytype": "SCHEMA", "subject": "s", "version": 1, "magic": 1});
        let value = json!({"subject": "s", "version": 1, "id": 1, "schemaType": format, "schema": text});
        image.apply(Some(key.to_string().as_bytes()), Some(value.to_string().as_bytes()));
        image.parse(&image.all_versions().next().unwrap().entry).unwrap();
        assert!(image.decide(&again).is_ok_and(|it| it.records.is_empty()));
    }
}

#[test]
fn one_topic_cannot_fill_the_registry() {
    let mut image = Image::with_limits(MemoryLimits { stored_bytes: 100_000, cached_bytes: 0 });
    let mut register = |subject: &str, at: usize| {
        change(&mut image, &registration(subject, format!(r#"{{"a":"{at:10000}"}}"#)))
    };
    assert_eq!(
        [register("t-value", 1), register("t-key", 2), register("t", 3)],
        [Ok(()), Ok(()), Err(Code::TOO_LARGE)]
    );
    assert_eq!(register("t-value", 1), Ok(()));
    assert_eq!((0..10).filter(|at| register(&at.to_string(), *at).is_ok()).count(), 6);
}
