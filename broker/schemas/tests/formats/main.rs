//! Tests the three formats and the registry's state through the crate's public API.

mod avro;
mod files;
mod json;
mod memory;
mod protobuf;
mod registry;
mod values;

use std::sync::Arc;

use alluvium_schemas::{
    Encoder, Format, JsonStyle, Policy, Reference, Schema, Source,
    wire::{Part, Parts},
};

/// Each reference is named like its subject, and may use those before it.
fn try_parse(format: Format, text: &str, references: &[(&str, &str)]) -> Result<Arc<Schema>, String> {
    let source = |text: &str, count: usize| {
        let reference = |it: &(&str, &str)| Reference { name: it.0.into(), subject: it.0.into(), version: 1 };
        Arc::new(Source {
            format,
            text: text.into(),
            references: references[..count].iter().map(reference).collect(),
        })
    };
    let find = |wanted: &Reference| {
        references.iter().position(|it| it.0 == wanted.subject).map(|at| source(references[at].1, at))
    };
    Schema::parse(source(text, references.len()), &find).map(Arc::new)
}

#[track_caller]
fn parse(format: Format, text: impl ToString) -> Arc<Schema> {
    let text = text.to_string();
    try_parse(format, &text, &[]).unwrap_or_else(|reason| panic!("{text}: {reason}"))
}

#[track_caller]
fn assert_fails<T>(result: Result<T, String>, words: &str) {
    let reason = result.err().unwrap_or_else(|| panic!("no error with {words:?}"));
    assert!(reason.contains(words), "{reason:?} lacks {words:?}");
}

/// `RULE PATH` for each problem.
fn problems(reader: &Schema, writer: &Schema) -> String {
    Vec::from_iter(
        reader.problems_reading(writer, Policy::Strict).iter().map(|it| format!("{} {}", it.rule, it.path)),
    )
    .join(", ")
}

fn encode(schema: &Arc<Schema>, json: impl ToString) -> Result<Vec<u8>, String> {
    Encoder::new(1, Arc::clone(schema), None, JsonStyle::Plain)?.encode(json.to_string().as_bytes())
}

/// Validates a value in the wire format, and decodes it.
fn decode(schema: &Schema, value: &[u8]) -> Result<String, String> {
    let framed = Parts::new(None, Some(value), std::iter::empty()).framed(Part::Value).expect("a value")?;
    schema.validate(&framed)?;
    Ok(String::from_utf8_lossy(&schema.decode(&framed, JsonStyle::Plain)?).into())
}

fn framed(payload: &[u8]) -> Vec<u8> {
    [&[0, 0, 0, 0, 1], payload].concat()
}

/// Runs a test with the stack that the broker gives to work on schemas.
fn with_stack(test: fn()) {
    let thread = std::thread::Builder::new().stack_size(alluvium_schemas::limits::STACK_BYTES).spawn(test);
    thread.expect("a thread").join().expect("the test passes");
}
