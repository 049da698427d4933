use std::collections::{BTreeMap, BTreeSet};

use alluvium_schemas::{
    Format, Reference,
    registry::{Change, Code, Image, Mode, NewSchema, Outcome, Record},
    wire::SchemaKey,
};
use proptest::{collection::vec, prelude::*, sample::select};
use serde_json::{Value, json};

use super::{parse, protobuf::EVERYTHING};

/// An image and its topic.
#[derive(Default)]
struct Registry {
    image: Image,
    log: Vec<Record>,
}

fn avro(fields: &[&str]) -> NewSchema {
    let field = |it: &&str| match it.split_once(':') {
        Some((name, of)) => json!({"name": name, "type": of}),
        None => json!({"name": it, "type": "int", "default": 0}),
    };
    let text = json!({"type": "record", "name": "R", "fields": Value::from_iter(fields.iter().map(field))})
        .to_string();
    NewSchema { text, ..NewSchema::default() }
}

impl Registry {
    fn append(&mut self, record: Record) {
        self.image.apply(Some(&record.key), record.value.as_deref());
        self.log.push(record);
    }

    fn change(&mut self, change: Change) -> Result<Outcome, Code> {
        let decision = self.image.decide(&change).map_err(|it| it.code)?;
        for record in decision.records {
            self.append(record);
        }
        Ok(decision.outcome)
    }

    /// Returns the ID and the version.
    fn register(&mut self, subject: &str, schema: NewSchema) -> Result<(i32, i32), Code> {
        match self.change(Change::Register { subject: subject.into(), schema })? {
            Outcome::Registered { id, version } => Ok((id, version)),
            other => panic!("{other:?}"),
        }
    }

    fn delete(&mut self, subject: &str, version: Option<i32>, is_permanent: bool) -> Result<(), Code> {
        self.change(Change::Delete { subject: subject.into(), version, is_permanent, last: None }).map(drop)
    }

    fn set_level(&mut self, level: &str) {
        self.change(Change::Configure {
            subject: None,
            config: Some(json!({"compatibilityLevel": level}).to_string()),
        })
        .expect("a level");
    }

    fn set_mode(&mut self, mode: Mode, is_forced: bool) -> Result<(), Code> {
        self.change(Change::SetMode { subject: None, mode: Some(mode), is_forced }).map(drop)
    }

    /// Keeps the last record of each key, drops tombstones, and loads the rest.
    fn compacted(&self) -> Self {
        let (mut seen, mut fresh) = (BTreeSet::new(), Self::default());
        let kept =
            Vec::from_iter(self.log.iter().rev().filter(|it| seen.insert(&it.key) && it.value.is_some()));
        for record in kept.into_iter().rev() {
            fresh.append(record.clone());
        }
        fresh
    }

    fn contents(&self) -> Vec<(String, i32, i32, bool)> {
        self.image
            .all_versions()
            .map(|it| (it.subject.to_string(), it.number, it.entry.id, it.is_deleted))
            .collect()
    }
}

#[test]
fn the_last_digit_of_a_long_number_makes_a_new_json_schema() {
    let mut registry = Registry::default();
    let ids = ["100000000000000000001", "100000000000000000002", "100000000000000000002.0"].map(|it| {
        let schema = NewSchema {
            format: Format::Json,
            text: format!(r#"{{"maximum":{it}}}"#),
            ..NewSchema::default()
        };
        registry.register("s", schema).unwrap().0
    });
    assert_eq!(ids, [1, 2, 2]);
}

#[test]
fn layout_does_not_make_a_new_schema_but_docs_and_defaults_do() {
    let mut registry = Registry::default();
    let mut id_of = |subject: usize, format, text: &str| {
        registry
            .register(&subject.to_string(), NewSchema { format, text: text.into(), ..NewSchema::default() })
            .unwrap()
            .0
    };
    let texts = [
        r#"{"type":"record","name":"a.R","fields":[{"name":"f","type":"int"}]}"#,
        "\u{feff}/* \"é\" */ { // a\r\n \"namespace\": \"a\", \"name\": \"R\", \"type\": \"record\", \"fields\": [{\"type\": {\"type\": \"int\"}, \"name\": \"f\"}]}",
        r#"{"type":"record","name":"a.R","doc":"\"//","fields":[{"name":"f","type":"int"}]}"#,
        r#"{"type":"record","name":"a.R","fields":[{"name":"f","type":"int","default":1}]}"#,
    ];
    assert_eq!([0, 1, 2, 3].map(|at| id_of(at, Format::Avro, texts[at])), [1, 1, 2, 3]);
    for (at, text) in EVERYTHING.into_iter().enumerate() {
        let descriptor = parse(Format::Protobuf, text).serialized().unwrap();
        assert_eq!(
            id_of(10 + at, Format::Protobuf, &descriptor),
            id_of(20 + at, Format::Protobuf, text),
            "{text}"
        );
    }
    for version in registry.image.all_versions() {
        registry.image.parse(&version.entry).unwrap();
    }
}

#[test]
fn transitive_levels_skip_deleted_versions() {
    let mut registry = Registry::default();
    for fields in [&["a:string"][..], &[], &["b"]] {
        registry.register("s", avro(fields)).unwrap();
    }
    registry.set_level("BACKWARD_TRANSITIVE");
    registry.delete("s", Some(2), false).unwrap();
    let problems = registry.image.check("s", &avro(&["a"]), None).unwrap();
    assert!(
        problems.len() == 1 && problems[0].starts_with("with version 1 as the writer: TYPE_MISMATCH at /a"),
        "{problems:?}"
    );
    assert_eq!(registry.register("s", avro(&["a"])), Err(Code::INCOMPATIBLE));
    registry.delete("s", Some(1), false).unwrap();
    assert_eq!(registry.register("s", avro(&["a"])), Ok((4, 4)));
    assert_eq!(registry.register("s", avro(&[])), Ok((2, 5)), "a deleted schema returns with its ID");
    registry.set_level("FORWARD");
    assert_eq!(registry.register("s", avro(&["c:int"])), Ok((5, 6)));
    assert_eq!(registry.register("s", avro(&["d"])), Err(Code::INCOMPATIBLE));
}

#[test]
fn a_referenced_version_stays() {
    let mut registry = Registry::default();
    let user = |version| NewSchema {
        text: r#"["R"]"#.into(),
        references: vec![Reference { name: "R".into(), subject: "base".into(), version }],
        ..NewSchema::default()
    };
    assert_eq!(registry.register("user", user(1)), Err(Code::INVALID_SCHEMA));
    registry.register("base", avro(&[])).unwrap();
    assert_eq!([user(-1), user(1)].map(|it| registry.register("user", it)), [Ok((2, 1)); 2]);
    assert_eq!(registry.delete("base", None, false), Err(Code::REFERENCED));
    registry.delete("user", None, false).and(registry.delete("base", Some(1), false)).unwrap();
    assert_eq!(registry.register("other", user(1)), Err(Code::INVALID_SCHEMA));
    assert_eq!(
        registry.delete("base", None, true),
        Err(Code::REFERENCED),
        "the soft-deleted schema still decodes"
    );
    registry.delete("user", None, true).and(registry.delete("base", None, true)).unwrap();
    assert_eq!(registry.compacted().register("base", avro(&[])), Ok((3, 1)));
}

#[test]
fn an_import_keeps_ids_and_never_gives_one_a_second_meaning() {
    let mut registry = Registry::default();
    let import = |id, version, field| NewSchema { id: Some(id), version: Some(version), ..avro(&[field]) };
    registry.register("old", avro(&["a"])).unwrap();
    assert_eq!(registry.register("s", import(7, 3, "a:int")), Err(Code::NOT_PERMITTED));
    assert_eq!(registry.set_mode(Mode::Import, false), Err(Code::NOT_PERMITTED));
    registry.set_mode(Mode::Import, true).unwrap();
    for _ in 0..2 {
        assert_eq!(registry.register("s", import(70, 9, "a:string")), Ok((70, 9)));
        assert_eq!(registry.register("s", import(7, 3, "a:int")), Ok((7, 3)));
    }
    registry.delete("old", None, false).and(registry.delete("old", None, true)).unwrap();
    for taken in [import(7, 4, "b"), import(8, 3, "b"), import(1, 1, "b"), avro(&["b"])] {
        assert_eq!(registry.compacted().register("s", taken), Err(Code::NOT_PERMITTED));
    }
    assert_eq!(registry.register("old", import(1, 1, "a")), Ok((1, 1)));
    registry.set_mode(Mode::ReadOnly, false).unwrap();
    assert_eq!(
        [&["a"], &["b"]].map(|it| registry.register("old", avro(it))),
        [Ok((1, 1)), Err(Code::NOT_PERMITTED)]
    );
    registry.set_mode(Mode::ReadWrite, false).unwrap();
    assert_eq!(registry.register("s", avro(&["b"])), Ok((71, 10)));
}

#[test]
fn the_records_of_another_registry_are_read_and_adopted() {
    let mut registry = Registry::default();
    let mut write = |subject: &str, id: i32, schema: &str, references: Value| {
        let key = format!(r#"{{"subject":"{subject}","version":1,"magic":1,"keytype":"SCHEMA"}}"#);
        let value = json!({"subject": subject, "version": 1, "id": id, "schema": schema, "deleted": false, "references": references});
        registry.append(Record { key: key.into(), value: Some(value.to_string().into()) });
    };
    write(":.other:s", 1, r#""long""#, Value::Null);
    write("first", 1, r#"{"type": "string"}"#, Value::Null);
    write("same", 1, r#""string""#, Value::Null);
    write("second", 1, r#""int""#, Value::Null);
    write("cycle", 2, r#""int""#, json!([{"name": "x", "subject": "cycle", "version": 1}]));
    write("gone", 2, r#""int""#, json!([{"name": "x", "subject": "cycle", "version": 1}]));
    registry.append(Record { key: registry.log.last().unwrap().key.clone(), value: Some("".into()) });
    registry.append(Record { key: "not JSON".into(), value: None });
    assert_eq!((registry.contents().len(), registry.image.skipped), (3, 3));
    let cyclic = registry.image.entries(SchemaKey::Id(2)).next().unwrap();
    super::assert_fails(registry.image.parse(cyclic), "cycle");
    registry.change(Change::Adopt).unwrap();
    assert_eq!(
        registry.register("new", NewSchema { text: "string".into(), ..NewSchema::default() }).map(|it| it.1),
        Ok(1)
    );
    registry
        .delete("first", Some(1), false)
        .and(registry.delete("same", None, false))
        .and(registry.delete("same", None, true))
        .unwrap();
    let expected = [("cycle", 2, false), ("first", 1, true), ("new", 1004, false), ("second", 1003, false)];
    assert_eq!(
        registry.compacted().contents(),
        expected.map(|(subject, id, is_deleted)| (subject.to_owned(), 1, id, is_deleted))
    );
}

fn changes() -> impl Strategy<Value = Change> {
    let subject = || select(vec!["s", "t"]).prop_map(str::to_owned);
    let schema = (select(vec!["a", "b", "c"]), prop::option::weighted(0.3, (1..6, 1..4)));
    prop_oneof![
        4 => (subject(), schema).prop_map(|(subject, (field, place))| {
            let (id, version) = place.unzip();
            Change::Register { subject, schema: NewSchema { id, version, ..avro(&[field]) } }
        }),
        4 => (subject(), prop::option::of(1..4), any::<bool>()).prop_map(|(subject, version, is_permanent)| Change::Delete { subject, version, is_permanent, last: None }),
        1 => select(vec![Mode::ReadWrite, Mode::Import]).prop_map(|it| Change::SetMode { subject: None, mode: Some(it), is_forced: true }),
    ]
}

proptest! {
    #[test]
    fn an_id_keeps_its_meaning_through_any_changes_and_compactions(steps in vec((changes(), prop::bool::weighted(0.2)), 0..40)) {
        let (mut registry, mut meanings) = (Registry::default(), BTreeMap::new());
        for (change, compacts) in steps {
            let _ = registry.change(change);
            for version in registry.image.all_versions() {
                prop_assert_eq!(&*meanings.entry(version.entry.id).or_insert(version.entry.source.text.clone()), &version.entry.source.text);
            }
            if compacts {
                let compacted = registry.compacted();
                prop_assert_eq!(compacted.contents(), registry.contents());
                registry = compacted;
            }
        }
    }
}

#[test]
fn a_retried_deletion_spares_a_newer_version() {
    let mut registry = Registry::default();
    registry
        .register("s", avro(&[]))
        .and(registry.delete("s", None, false))
        .and(registry.register("s", avro(&["a"])))
        .unwrap();
    let retry = Change::Delete { subject: "s".into(), version: None, is_permanent: false, last: Some(1) };
    assert_eq!(registry.change(retry), Err(Code::SUBJECT_SOFT_DELETED));
}

#[test]
fn each_adoption_skips_further_ids() {
    let mut registry = Registry::default();
    registry.register("s", avro(&[])).unwrap();
    registry.change(Change::Adopt).unwrap();
    let mut restored = registry.compacted();
    restored.change(Change::Adopt).unwrap();
    assert_eq!(
        [&mut registry, &mut restored].map(|it| it.register("s", avro(&["a"]))),
        [Ok((1002, 2)), Ok((2002, 2))]
    );
}
