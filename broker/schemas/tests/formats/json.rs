use alluvium_schemas::{Format::Json, Policy};
use proptest::{
    collection::{btree_map, btree_set, vec},
    prelude::*,
    sample::select,
};
use serde_json::{Value, json};

use super::{assert_fails, decode, framed, parse, problems, try_parse, with_stack};

fn check(schema: &alluvium_schemas::Schema, value: &Value) -> Result<String, String> {
    decode(schema, &framed(value.to_string().as_bytes()))
}

fn closed(properties: Value) -> Value {
    json!({"type": "object", "properties": properties, "additionalProperties": false})
}

#[test]
fn a_reader_must_accept_all_that_the_writer_does() {
    let (text, number) = (json!({"type": "string"}), json!({"type": "number"}));
    let event =
        |kind| json!({"type": "object", "properties": {"kind": {"const": kind}}, "required": ["kind"]});
    let tree = |value: &Value| {
        closed(json!({"value": value, "children": {"type": "array", "items": {"$ref": "#"}}}))
    };
    let conditional = |more| json!({"if": {"required": ["a"]}, "then": {"required": ["b"]}, "not": {"const": 1}, "maxProperties": more});
    let cases = [
        (number.clone(), json!({"type": "integer"}), ""),
        (json!({"type": "integer"}), number.clone(), "TYPE_NARROWED /"),
        (json!({"anyOf": [text, {"type": "null"}]}), json!({"type": ["string", "null"]}), ""),
        (json!({"type": ["string", "null"]}), json!({"oneOf": [{"type": "null"}, text]}), ""),
        (json!({"enum": ["a", "b"]}), json!({"enum": ["a"]}), ""),
        (json!({"enum": ["a"]}), json!({"enum": ["a", "b"]}), "VALUES_NARROWED /"),
        (json!({"maxLength": 3}), json!({"maxLength": 4}), "CONSTRAINT_NARROWED /"),
        (json!({"minimum": 0, "multipleOf": 0.1}), json!({"exclusiveMinimum": 0, "multipleOf": 0.3}), ""),
        (closed(json!({"a": text, "b": text})), closed(json!({"a": text})), ""),
        (closed(json!({})), closed(json!({"a": text})), "PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL /a"),
        (json!({"properties": {"a": text}}), json!({}), "PROPERTY_ADDED_TO_OPEN_CONTENT_MODEL /a"),
        (json!({"properties": {"a": text}}), json!({"additionalProperties": text}), ""),
        (closed(json!({})), json!({"type": "object"}), "ADDITIONAL_PROPERTIES_NARROWED /"),
        (json!({"required": ["a"]}), json!({}), "REQUIRED_PROPERTY_ADDED /a"),
        (
            json!({"oneOf": [event("a"), event("b"), event("c")]}),
            json!({"oneOf": [event("b"), event("a")]}),
            "",
        ),
        (json!({"oneOf": [text, {"maxLength": 1}]}), text.clone(), "ONE_OF_OVERLAPS /"),
        (json!({"required": ["a"], "properties": {"a": {"default": 1}}}), json!({}), ""),
        (tree(&number), tree(&json!({"type": "integer"})), ""),
        (tree(&text), tree(&number), "TYPE_NARROWED /value"),
        (conditional(9), conditional(5), ""),
        (json!({"not": {"pattern": "a"}}), json!({}), "UNDECIDABLE_CHANGE /"),
        (json!({"allOf": [{"$ref": "#/$defs/a"}], "$defs": {"a": text}}), text.clone(), ""),
    ];
    for (reader, writer, expected) in cases {
        assert_eq!(
            problems(&parse(Json, &reader), &parse(Json, &writer)),
            expected,
            "{reader} reads {writer}"
        );
    }
    let lenient = |writer| {
        parse(Json, json!({"properties": {"a": text}}))
            .problems_reading(&parse(Json, writer), Policy::Lenient)
            .len()
    };
    assert_eq!([json!({}), json!({"anyOf": [{"properties": {"a": number}}]})].map(lenient), [0, 1]);
}

#[test]
fn each_of_hundreds_of_branches_can_get_a_property() {
    for has_constant in [true, false] {
        let events = |properties: Value| {
            let branches = (0..500).map(|at| {
                let mut branch = closed(properties.clone());
                let name = if has_constant { "kind".to_owned() } else { format!("kind{at}") };
                branch["properties"][&name] = if has_constant { json!({"const": at}) } else { json!({}) };
                branch["required"] = json!(["id", name]);
                branch
            });
            parse(Json, json!({"oneOf": Value::from_iter(branches)}))
        };
        let old = events(json!({"id": {}}));
        let new = events(json!({"id": {}, "note": {}}));
        assert_eq!(problems(&new, &old), "");
        assert_eq!(problems(&old, &new), "PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL /note");
    }
}

#[test]
fn values_are_validated_by_the_draft_of_their_schema() {
    let draft = |name: &str, mut schema: Value| {
        schema["$schema"] = format!("https://json-schema.org/{name}/schema").into();
        schema
    };
    let beside_ref = json!({"$ref": "#/definitions/any", "type": "string", "definitions": {"any": {}}});
    let cases = [
        (draft("draft-04", json!({"minimum": 1, "exclusiveMinimum": true})), json!(2), json!(1)),
        (draft("draft/2019-09", beside_ref.clone()), json!(""), json!(1)),
        (draft("draft/2020-12", json!({"prefixItems": [{}], "items": false})), json!([1]), json!([1, 2])),
        (
            json!({"allOf": [{"properties": {"a": {}}}], "unevaluatedProperties": false}),
            json!({"a": 1}),
            json!({"b": 1}),
        ),
        (json!({"multipleOf": 0.01}), json!(19.99), json!(19.999)),
        (json!({"uniqueItems": true}), json!([1, "1"]), json!([1, 1.0])),
        (json!({"pattern": "^(?!0)\\d+$"}), json!("10"), json!("١")),
    ];
    for (schema, valid, invalid) in cases {
        let parsed = parse(Json, &schema);
        assert!(check(&parsed, &valid).is_ok() && check(&parsed, &invalid).is_err(), "{schema}");
    }
    for ignoring in [
        draft("draft-07", json!({"unevaluatedProperties": false})),
        json!({"$ref": "http://json-schema.org/draft-07/schema#"}),
    ] {
        assert!(check(&parse(Json, ignoring), &json!({"a": 1})).is_ok());
    }
    assert!(check(&parse(Json, beside_ref), &json!(1)).is_ok());
    let schema = parse(Json, closed(json!({"a": {"items": {"type": "string"}}})));
    assert_fails(check(&schema, &json!({"a": ["", 7]})), "/a/1: expected string, not 7");
}

#[test]
fn usual_patterns_and_titled_enums_are_within_the_limits() {
    for (pattern, valid, invalid) in [
        (r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{1,256}$", "é".repeat(256), "é".repeat(257)),
        ("^.{0,10000}$", "a".repeat(9999), "a".repeat(10_001)),
        ("^(?=a){1,6}", "a".into(), "b".into()),
        (r"^((?!ab).)*$", "a".repeat(9999), "aab".into()),
        (r"^(a|b)([(])\1$", "a(a".into(), "a(b".into()),
        (r"^([0-9]{1,3})(?:-\g<1>){3}$", "1-22-333-4".into(), "1-22-333".into()),
        (r"^(<(?:[a-z]|\g<1>)*>)$", "<a<b<c>>d>".into(), "<a<b>".into()),
        (r"^((?!\bdrop\s+table\b).)*$", "a".repeat(2000), "a drop table".into()),
        (r"(?:[a-z]+ ?)+(?=\.)", "internationalization, then more.".into(), "no period".into()),
        (r"\d+(?:\.\d+)?(?=px)", "1".repeat(250) + " 1.5px", "1.5em".into()),
        (r"^(\d+(\.\d+)?)+$", "1.22.3".into(), "1.2.3".into()),
        (r"^(?!-)(?:\w+(?:-\w+)?)+$", "a-bb-c".into(), "a-b-c".into()),
        (r"^(?<year>\d{4})(?<!0>)(?<=1)$", "2001".into(), "2002".into()),
        (r"(^)?[(]\((a)$", "((a".into(), "?(a".into()),
        (r"^(?!\s*$).+", "a".repeat(9999), " ".into()),
        (r"^(\x41|[^]\0){1,200}$", "A\n\0".into(), "AB".into()),
        (r"^[^\uD800-\uDFFF<]+$", "a".into(), "<".into()),
        (r"^[\u0020-\uD7FF\uD800\uDC00-\uDBFF\uDFFF]*$", "a😀".into(), "\u{e000}".into()),
    ] {
        let schema = parse(Json, json!({"pattern": pattern}));
        assert_eq!(check(&schema, &valid.into()).err(), None, "{pattern}");
        assert_fails(check(&schema, &invalid.into()), "does not match");
    }
    parse(
        Json,
        json!({"allOf": Value::from_iter((100..140).map(|it| json!({"pattern": format!(r"^\p{{L}}.{{1,{it}}}$")})))}),
    );
    let codes = |count| {
        parse(
            Json,
            json!({"items": {"oneOf": Value::from_iter((0..count).map(|it| json!({"const": it, "title": "a"})))}}),
        )
    };
    assert!(check(&codes(5000), &json!(vec![7; 1000])).is_ok() && check(&codes(5), &json!([7])).is_err());
    assert_eq!(
        [problems(&codes(6), &codes(5)), problems(&codes(5), &codes(6))],
        ["", "VALUES_NARROWED /items"]
    );
}

#[test]
fn references_resolve_only_among_registered_schemas() {
    let address = r##"{"$id": "https://example.com/address.json", "properties": {"zip": {"$ref": "#/$defs/zip"}}, "$defs": {"zip": {"type": "integer"}}}"##;
    for reference in ["address.json", "https://example.com/address.json#", "./sub/../address.json"] {
        let text = json!({"$id": "https://example.com/order.json", "items": {"$ref": reference}}).to_string();
        let schema = try_parse(Json, &text, &[("address.json", address)]).unwrap();
        for schema in [parse(Json, schema.inlined("#").unwrap()), schema] {
            assert_fails(check(&schema, &json!([{"zip": ""}])), "/0/zip: expected integer");
        }
    }
    for (schema, words) in [
        (
            json!({"properties": {"a": {"$ref": "file:///schema.json"}}}),
            "#/properties/a: 'file:///schema.json' is not among",
        ),
        (json!({"$ref": "#/missing"}), "does not lead to a schema"),
        (json!({"anyOf": [{"$ref": "#"}]}), "cycle"),
        (json!({"type": "text"}), "'type' must be"),
    ] {
        assert_fails(try_parse(Json, &schema.to_string(), &[]), words);
    }
}

#[test]
fn costly_schemas_and_records_are_rejected() {
    with_stack(|| {
        assert_fails(
            try_parse(Json, &json!({"pattern": "((a{999}){999}){999}"}).to_string(), &[]),
            "too large",
        );
        assert_fails(
            try_parse(Json, &json!({"allOf": vec![true; 60_000]}).to_string(), &[]),
            "more than 50000 subschemas",
        );
        let backtracking = parse(Json, json!({"not": {"pattern": "^(a*)*\\1b"}}));
        assert_fails(check(&backtracking, &"a".repeat(100).into()), "too many steps");
        let doubling = parse(Json, json!({"allOf": [{"items": {"$ref": "#"}}, {"items": {"$ref": "#"}}]}));
        assert_fails(check(&doubling, &(0..100).fold(json!(1), |inner, _| json!([inner]))), "too many steps");
        let choices = json!({"allOf": vec![json!({"anyOf": [{"minimum": 1}, {"minimum": 2}]}); 40], "anyOf": [{"maximum": 1}]});
        let nested =
            json!({"allOf": [{"anyOf": [{"maximum": 1}]}, choices["allOf"][0], choices], "minLength": 1});
        assert_ne!(problems(&parse(Json, json!({"maximum": 0})), &parse(Json, nested)), "");
    });
}

fn values() -> impl Strategy<Value = Value> {
    let plain = select(vec![
        json!(null),
        json!(true),
        json!(0),
        json!(1),
        json!(2),
        json!(1.5),
        json!(""),
        json!("a"),
        json!("bb"),
    ]);
    plain.prop_recursive(2, 6, 2, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Value::from),
            btree_map(names(), inner, 0..3).prop_map(|it| json!(it))
        ]
    })
}

fn names() -> impl Strategy<Value = &'static str> {
    select(vec!["a", "b", "bb"])
}

/// Keywords with few possible values, so that two schemas are often compatible.
fn keywords(depth: usize) -> BoxedStrategy<Vec<(&'static str, Value)>> {
    let limits = vec![
        "minimum",
        "exclusiveMinimum",
        "maximum",
        "minLength",
        "maxLength",
        "minItems",
        "maxItems",
        "maxProperties",
        "minProperties",
    ];
    let types =
        btree_set(select(vec!["null", "boolean", "object", "array", "string", "number", "integer"]), 1..3);
    let plain = prop_oneof![
        3 => types.prop_map(|it| ("type", json!(it))),
        2 => (select(limits), 0..3).prop_map(|(name, it)| (name, json!(it))),
        1 => vec(values(), 1..3).prop_map(|it| ("enum", json!(it))),
        1 => btree_set(names(), 1..3).prop_map(|it| ("required", json!(it))),
        1 => select(vec![("pattern", json!("^b")), ("uniqueItems", json!(true)), ("multipleOf", json!(2)), ("dependentRequired", json!({"a": ["b"]}))]),
    ];
    if depth == 0 {
        return vec(plain, 0..3).boxed();
    }
    let inner = prop_oneof![1 => any::<bool>().prop_map(Value::from), 4 => keywords(depth - 1).prop_map(Value::from_iter)].boxed();
    let single = vec![
        "items",
        "contains",
        "additionalProperties",
        "propertyNames",
        "not",
        "if",
        "then",
        "else",
        "unevaluatedProperties",
    ];
    let nested = prop_oneof![
        (select(single), inner.clone()),
        (
            select(vec!["allOf", "anyOf", "oneOf", "prefixItems"]),
            vec(inner.clone(), 1..3).prop_map(Value::from)
        ),
        (
            select(vec!["properties", "patternProperties", "dependentSchemas"]),
            btree_map(names(), inner, 1..3).prop_map(|it| json!(it))
        ),
        select(vec![("items", json!({"$ref": "#"})), ("properties", json!({"a": {"$ref": "#"}}))]),
    ];
    vec(prop_oneof![1 => plain, 2 => nested], 0..4).boxed()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn a_compatible_reader_accepts_the_data_of_the_writer(shared in keywords(2), own in [keywords(1), keywords(1)], values in vec(values(), 40)) {
        let [first, second] = own.map(|own| parse(Json, Value::from_iter(shared.iter().cloned().chain(own))));
        let shared = parse(Json, Value::from_iter(shared));
        prop_assert_eq!(problems(&first, &first), "");
        for (reader, writer) in [(&first, &second), (&second, &first), (&shared, &first), (&first, &shared)] {
            if problems(reader, writer).is_empty() {
                for value in values.iter().filter(|it| check(writer, it).is_ok()) {
                    prop_assert!(check(reader, value).is_ok(), "{}", value);
                }
            }
        }
    }
}
