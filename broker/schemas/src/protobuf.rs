//! Protobuf schemas, as source text or as a `FileDescriptorProto` in base64.

mod builtin;
mod compare;
mod fields;
mod json;
mod payload;
mod print;

use std::collections::HashMap;

use alluvium_formats::records::json::{decode_base64, encode_base64};
use prost::Message;
use prost_reflect::{
    DescriptorPool, FileDescriptor, MessageDescriptor,
    prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto, UninterpretedOption},
};
use protox::{
    Compiler,
    file::{File, FileResolver, GoogleFileResolver},
};

use crate::{
    limits::{DEPTH, NAME_BYTES, PARTS},
    source::{Dependencies, without_mark},
};

/// The file name that Confluent's clients give a schema.
const ROOT: &str = "default";

pub(crate) struct Protobuf {
    file: FileDescriptor,
    pub(crate) was_descriptor: bool,
    /// The text, if it has options that no import defines. The descriptor lacks them.
    unresolved: Option<String>,
}

/// Serves the schema, its references and the built-in files from memory.
struct Files {
    texts: HashMap<String, String>,
    drops_custom_options: bool,
}

impl FileResolver for Files {
    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        let standard = GoogleFileResolver::new().open_file(name);
        let Some(text) =
            self.texts.get(name).cloned().or_else(|| builtin::text(name)).filter(|_| standard.is_err())
        else {
            return standard;
        };
        let file = File::from_source(name, &text)?;
        check_size(file.file_descriptor_proto())
            .map_err(|it| protox::Error::new(std::io::Error::other(it)))?;
        if !self.drops_custom_options {
            return Ok(file);
        }
        let mut descriptor = file.file_descriptor_proto().clone();
        drop_custom_options(&mut descriptor);
        Ok(File::from_file_descriptor_proto(descriptor))
    }
}

impl Protobuf {
    pub(crate) fn parse(text: &str, dependencies: &Dependencies) -> Result<Self, String> {
        let mut texts = HashMap::new();
        for (reference, source) in dependencies {
            let text = source_of(&source.text, &texts).map_err(|reason| format!("{reference}: {reason}"))?.0;
            // The schema's own references come last, and win over those of its references.
            texts.insert(reference.name.clone(), text);
        }
        let (text, was_descriptor) = source_of(text, &texts)?;
        texts.insert(ROOT.to_owned(), text.clone());
        let (pool, unresolved) = match compile(&texts, ROOT, false) {
            Ok(pool) => (pool, None),
            Err(reason) => (compile(&texts, ROOT, true).map_err(|_| reason)?, Some(text)),
        };
        let file = pool.get_file_by_name(ROOT).expect("the file was compiled");
        Ok(Self { file, was_descriptor, unresolved })
    }

    pub(crate) fn memory(&self) -> usize {
        4000 * self.file.parent_pool().all_messages().len()
    }

    pub(crate) fn text(&self) -> String {
        print::file(&self.file)
    }

    pub(crate) fn identity(&self) -> String {
        self.unresolved
            .as_ref()
            .map_or_else(|| self.text(), |it| Vec::from_iter(it.split_whitespace()).join(" "))
    }

    pub(crate) fn inlined(&self) -> String {
        print::with_imports(&self.file)
    }

    pub(crate) fn serialized(&self) -> String {
        let mut descriptor = self.file.encode_to_vec();
        let kind = DescriptorPool::global().get_message_by_name("google.protobuf.FileDescriptorProto");
        // Unlike `FileDescriptorProto`, a dynamic message keeps the custom options.
        if let Some(mut message) =
            kind.and_then(|it| prost_reflect::DynamicMessage::decode(it, &descriptor[..]).ok())
        {
            message.clear_field_by_name("source_code_info");
            descriptor = message.encode_to_vec();
        }
        encode_base64(&descriptor)
    }
}

fn compile(
    texts: &HashMap<String, String>,
    name: &str,
    drops_custom_options: bool,
) -> Result<DescriptorPool, String> {
    let mut compiler = Compiler::with_file_resolver(Files { texts: texts.clone(), drops_custom_options });
    match compiler.open_file(name) {
        Ok(compiler) => Ok(compiler.descriptor_pool()),
        Err(error) => {
            // The debug form is `FILE:LINE:COLUMN: MESSAGE`.
            let placed = format!("{error:?}");
            let reason = if placed.contains(&error.to_string()) && !placed.starts_with("Custom") {
                placed
            } else {
                error.to_string()
            };
            let advice = if error.is_file_not_found() {
                ": register it, and add a reference with this name"
            } else {
                ""
            };
            let reason =
                reason.strip_prefix(&format!("{ROOT}:")).map_or(reason.clone(), |it| format!("line {it}"));
            Err(format!("{reason:.500}{advice}"))
        }
    }
}

/// The source text of a schema, and whether it was given as a descriptor. `texts` has the files that it may import.
fn source_of(text: &str, texts: &HashMap<String, String>) -> Result<(String, bool), String> {
    let text = without_mark(text);
    let Some(bytes) = decode_base64(text.trim()).filter(|it| !it.is_empty()) else {
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        return check_nesting(&text).map(|()| (text, false));
    };
    let descriptor = FileDescriptorProto::decode(&bytes[..])
        .map_err(|error| format!("it is neither source text nor a descriptor: {error}"))?;
    check_size(&descriptor)?;
    if let Some(syntax) = descriptor.syntax.as_deref().filter(|it| !["proto2", "proto3"].contains(it)) {
        return Err(format!("the descriptor has the syntax '{syntax:.50}': expected proto2 or proto3"));
    }
    let imports =
        descriptor.dependency.iter().map(|it| format!("import {};\n", print::quoted(it.as_bytes())));
    let mut texts = texts.clone();
    texts.insert(ROOT.to_owned(), imports.collect());
    let mut pool = compile(&texts, ROOT, false).or_else(|_| compile(&texts, ROOT, true))?;
    // Of two values for a field, the last counts, so this renames the file.
    let (mut renamed, name) = (bytes, format!("{ROOT}.descriptor"));
    prost::encoding::string::encode(1, &name, &mut renamed);
    let printed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        pool.decode_file_descriptor_proto(&renamed[..])
            .map_err(|error| format!("{:.500}", error.to_string()))?;
        Ok::<_, String>(print::file(&pool.get_file_by_name(&name).expect("the file was added")))
    }));
    let text = printed.map_err(|_| "the descriptor is inconsistent".to_owned())??;
    check_nesting(&text).map(|()| (text, true))
}

/// The parser recurses for each bracket of an option's value.
fn check_nesting(text: &str) -> Result<(), String> {
    let (mut rest, mut depth) = (text.as_bytes(), 0_usize);
    while let Some((first, after)) = rest.split_first() {
        let until = |end: &[u8]| {
            after.windows(end.len()).position(|it| it == end).map_or(after.len(), |it| it + end.len())
        };
        let skipped = match (first, after.first()) {
            (b'/', Some(b'/')) | (b'#', _) => until(b"\n"),
            (b'/', Some(b'*')) => until(b"*/"),
            (b'"' | b'\'', _) => {
                let mut is_escaped = false;
                let is_end = |it: &u8| {
                    let is_end = it == first && !is_escaped || *it == b'\n';
                    is_escaped = *it == b'\\' && !is_escaped;
                    is_end
                };
                after.iter().position(is_end).map_or(after.len(), |it| it + 1)
            }
            _ => 0,
        };
        depth =
            (depth + usize::from(b"{[<".contains(first))).saturating_sub(usize::from(b"}]>".contains(first)));
        if depth > DEPTH {
            let line =
                1 + text.as_bytes()[..text.len() - rest.len()].iter().filter(|it| **it == b'\n').count();
            return Err(format!("line {line}: it is nested more than {DEPTH} levels deep"));
        }
        rest = &after[skipped..];
    }
    Ok(())
}

/// Every part stores its full name, so long names multiply.
fn check_size(file: &FileDescriptorProto) -> Result<(), String> {
    let enums = |all: &[EnumDescriptorProto]| {
        all.iter().map(|it| 1 + it.value.len() + it.reserved_range.len()).sum::<usize>()
    };
    let longest = |all: &[EnumDescriptorProto]| all.iter().map(|it| it.name().len()).max().unwrap_or(0);
    let (mut parts, mut name) =
        (enums(&file.enum_type) + file.extension.len(), file.package().len() + longest(&file.enum_type));
    let mut open = Vec::from_iter(file.message_type.iter().map(|it| (it, file.package().len())));
    while let Some((message, outer)) = open.pop() {
        let own = outer + 1 + message.name().len();
        name = name.max(own + longest(&message.enum_type));
        parts += 1
            + message.field.len()
            + message.extension.len()
            + message.reserved_range.len()
            + enums(&message.enum_type);
        open.extend(message.nested_type.iter().map(|it| (it, own)));
    }
    for service in &file.service {
        (parts, name) =
            (parts + 1 + service.method.len(), name.max(file.package().len() + service.name().len()));
    }
    match parts <= PARTS && name <= NAME_BYTES {
        true => Ok(()),
        false => Err(format!(
            "a file may have {PARTS} messages, fields and values, and type names of {NAME_BYTES} bytes"
        )),
    }
}

/// Other registries accept options that no import defines, and such options do not affect the data.
fn drop_custom_options(file: &mut FileDescriptorProto) {
    macro_rules! clean {
        ($($owners:expr),+) => {$(
            for options in $owners.into_iter().filter_map(|it| it.options.as_mut()) {
                options.uninterpreted_option.retain(|it: &UninterpretedOption| it.name.iter().all(|it| !it.is_extension));
            }
        )+};
    }
    fn enums(all: &mut [EnumDescriptorProto]) {
        clean!(all.iter_mut().flat_map(|it| &mut it.value), all);
    }
    fn messages(all: &mut [DescriptorProto]) {
        for message in all {
            clean!(&mut message.field, &mut message.extension, &mut message.oneof_decl, [&mut *message]);
            enums(&mut message.enum_type);
            messages(&mut message.nested_type);
        }
    }
    clean!(
        file.service.iter_mut().flat_map(|it| &mut it.method),
        &mut file.service,
        &mut file.extension,
        [&mut *file]
    );
    enums(&mut file.enum_type);
    messages(&mut file.message_type);
}

/// The messages of a file, nested ones too.
fn messages_of(file: &FileDescriptor) -> Vec<MessageDescriptor> {
    let (mut all, mut at) = (Vec::from_iter(file.messages()), 0);
    while let Some(message) = all.get(at).cloned() {
        all.extend(message.child_messages());
        at += 1;
    }
    all
}
