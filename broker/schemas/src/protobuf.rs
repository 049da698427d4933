//! Protobuf schemas, as source text or as a `FileDescriptorProto` in base64.
//!
//! ```text
//! text        source text -> descriptor, by protox          descriptor   base64 <-> descriptor
//! link        descriptors -> pool, by prost-reflect         print        pool -> source text
//! payload     validates records; `encode` and `json` convert them; `indexes` finds their message
//! ```
//! The two libraries reject some files that protoc accepts, and have no limits. `text` and `adapt` rewrite such files for them, and
//! `cost` counts their work before they start it.

mod adapt;
mod builtin;
mod compare;
mod cost;
mod descriptor;
mod encode;
mod fields;
mod indexes;
mod json;
mod link;
mod mapping;
mod payload;
mod print;
mod text;
mod tokens;

use alluvium_formats::records::json::encode_base64;
use prost_reflect::{FileDescriptor, MessageDescriptor};

use self::{
    adapt::Imports,
    cost::Cost,
    indexes::Indexes,
    link::{Linked, link},
};
pub use self::{descriptor::is_descriptor, indexes::normalized};
use crate::{
    limits::Origin,
    source::{Dependencies, without_bom},
};

/// The file name that Confluent's clients give a schema.
const ROOT: &str = "default";

pub(crate) struct Protobuf {
    /// Its messages are in the order of their indexes.
    file: FileDescriptor,
    imports: Imports,
    indexes: Indexes,
    memory: usize,
    pub(crate) was_descriptor: bool,
    /// The text, if it has options that no import defines. The descriptor lacks them.
    unresolved: Option<String>,
}

impl Protobuf {
    pub(crate) fn parse(text: &str, dependencies: &Dependencies, origin: Origin) -> Result<Self, String> {
        let parse = |mut cost: Cost| Self::parse_counting(without_bom(text), dependencies, &mut cost);
        // The limits decide whether options are dropped, so a schema within them must be read as it was when it was new.
        match parse(Cost::default()) {
            Err(_) if origin == Origin::Stored => parse(Cost::unlimited()),
            parsed => parsed,
        }
    }

    fn parse_counting(text: &str, dependencies: &Dependencies, cost: &mut Cost) -> Result<Self, String> {
        // A descriptor is stored as text, so that text decides what it means.
        let was_descriptor = is_descriptor(text);
        let printed = if was_descriptor {
            Some(link(text, dependencies, cost).map(|linked| print::file(&linked.file, &linked.imports))?)
        } else {
            None
        };
        let text = printed.as_deref().unwrap_or(text);
        let Linked { file, imports, moves, lacks_options } = link(text, dependencies, cost)?;
        Ok(Self {
            indexes: Indexes::new(&file, moves),
            file,
            imports,
            memory: cost.kept(),
            was_descriptor,
            unresolved: lacks_options.then(|| text.to_owned()),
        })
    }

    pub(crate) fn memory(&self) -> usize {
        self.memory
    }

    pub(crate) fn text(&self) -> String {
        print::file(&self.file, &self.imports)
    }

    pub(crate) fn identity(&self) -> String {
        self.unresolved.as_deref().map_or_else(|| self.text(), without_layout)
    }

    pub(crate) fn identity_without_indexes(&self) -> String {
        match &self.unresolved {
            Some(text) => without_layout(normalized(text).as_ref().unwrap_or(text)),
            None => print::without_positions(&self.file, &self.imports),
        }
    }

    pub(crate) fn inlined(&self) -> String {
        print::with_imports(&self.file)
    }

    pub(crate) fn serialized(&self) -> String {
        let restored = adapt::restore(&self.file, &self.imports);
        encode_base64(&descriptor::with_options(&restored, &self.file.encode_to_vec()))
    }
}

fn without_layout(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The messages of a file, nested ones too.
fn messages_of(file: &FileDescriptor) -> Vec<MessageDescriptor> {
    let mut all: Vec<_> = file.messages().collect();
    let mut at = 0;
    while let Some(message) = all.get(at).cloned() {
        all.extend(message.child_messages());
        at += 1;
    }
    all
}

/// Covers what a fuzzer would not reach through base64.
pub(crate) fn fuzz(input: &[u8]) {
    let descriptor = encode_base64(input);
    drop([normalized(&descriptor), normalized(&String::from_utf8_lossy(input))]);
    drop(Protobuf::parse(&descriptor, &Vec::new(), Origin::New).map(|it| it.serialized()));
}
