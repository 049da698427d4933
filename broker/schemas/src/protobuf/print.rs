//! Prints a descriptor as source text that compiles to the same descriptor. Nested messages keep their order, because records
//! name them by position; see `indexes`.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use prost_reflect::{
    DynamicMessage, EnumDescriptor, ExtensionDescriptor, FieldDescriptor, FileDescriptor, Kind,
    MessageDescriptor, Value,
    prost_types::{
        FieldDescriptorProto,
        field_descriptor_proto::{Label, Type},
    },
};

use super::{
    adapt::{Imports, default_json_name, is_proto3, json_name},
    indexes::{PLACEHOLDER, implied_messages},
    mapping::{Field, MAX_NUMBER},
    payload::GROUP,
};

#[derive(Default)]
struct Printer {
    out: String,
    depth: usize,
    /// Whether to leave out options and extensions, which need imports.
    is_bare: bool,
    /// Whether to leave out the declarations that only keep the message indexes.
    omits_positions: bool,
    is_proto3: bool,
    /// The full names of the messages that a field is yet to imply.
    implied: HashSet<String>,
}

pub(super) fn file(file: &FileDescriptor, imports: &Imports) -> String {
    print_file(Printer::default(), file, imports)
}

pub(super) fn without_positions(file: &FileDescriptor, imports: &Imports) -> String {
    print_file(Printer { omits_positions: true, ..Printer::default() }, file, imports)
}

fn print_file(mut printer: Printer, file: &FileDescriptor, imports: &Imports) -> String {
    printer.syntax(file);
    if !file.package_name().is_empty() {
        printer.line(format!("package {};", file.package_name()));
    }
    let public: HashSet<i32> = imports.public.iter().copied().collect();
    // Descriptors from different compilers list imports in different orders.
    let sorted: BTreeSet<_> = imports.names.iter().zip(0..).collect();
    for (name, at) in sorted {
        printer.line(format!(
            "import {}{};",
            if public.contains(&at) { "public " } else { "" },
            quoted(name.as_bytes())
        ));
    }
    printer.statements(&file.options());
    printer.types(file);
    printer.extensions(file.extensions());
    for service in file.services() {
        printer.block(format!("service {}", service.name()), |printer| {
            printer.statements(&service.options());
            for method in service.methods() {
                let [input, output] = [
                    (method.is_client_streaming(), method.input()),
                    (method.is_server_streaming(), method.output()),
                ]
                .map(|(streams, it)| {
                    format!("({}.{})", if streams { "stream " } else { "" }, it.full_name())
                });
                printer.block(format!("rpc {}{input} returns {output}", method.name()), |it| {
                    it.statements(&method.options())
                });
            }
        });
    }
    printer.out
}

/// One file with the types of all imports. A package becomes a message, so that full names stay valid. AsyncAPI's tools find the
/// first message by a comment.
pub(super) fn with_imports(root: &FileDescriptor) -> String {
    let (mut packages, mut imports) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
    for file in root.parent_pool().files() {
        if file.name().starts_with("google/protobuf/") {
            imports.insert(file.name().to_owned());
        } else {
            let package: Vec<_> = file.package_name().split_terminator('.').map(str::to_owned).collect();
            packages.entry(package).or_default().push(file);
        }
    }
    let mut printer = Printer { is_bare: true, omits_positions: true, ..Printer::default() };
    printer.syntax(root);
    let is_one_package = packages.len() == 1;
    if is_one_package && !root.package_name().is_empty() {
        printer.line(format!("package {};", root.package_name()));
    }
    imports.remove("google/protobuf/descriptor.proto");
    for name in &imports {
        printer.line(format!("import \"{name}\";"));
    }
    let mut open: &[String] = &[];
    for (package, files) in &packages {
        let package = if is_one_package { &[] } else { &package[..] };
        let shared = open.iter().zip(package).take_while(|(left, right)| left == right).count();
        for _ in shared..open.len() {
            printer.close();
        }
        for name in &package[shared..] {
            printer.open(format!("message {name}"));
        }
        open = package;
        for file in files.iter().rev() {
            if file == root {
                printer.line("// @RootNode");
            }
            printer.types(file);
        }
    }
    for _ in open {
        printer.close();
    }
    printer.out
}

pub(super) fn quoted(bytes: &[u8]) -> String {
    let escaped = |char: char| match char {
        '"' | '\\' => format!("\\{char}"),
        _ if char.is_ascii_control() => format!("\\{:03o}", u32::from(char)),
        _ => char.to_string(),
    };
    let chunks = bytes.utf8_chunks().flat_map(|it| {
        it.valid().chars().map(escaped).chain(it.invalid().iter().map(|it| format!("\\{it:03o}")))
    });
    format!("\"{}\"", chunks.collect::<String>())
}

/// A value in the text format, with maps in a fixed order.
fn literal(value: &Value, kind: &Kind) -> String {
    match (value, kind) {
        (Value::EnumNumber(number), Kind::Enum(it)) => {
            it.get_value(*number).map_or(number.to_string(), |it| it.name().to_owned())
        }
        (Value::String(text), _) => quoted(text.as_bytes()),
        (Value::Bytes(bytes), _) => quoted(bytes),
        (Value::Message(message), _) => {
            let fields =
                entries(message, ['[', ']']).into_iter().map(|(name, value)| format!("{name}: {value} "));
            format!("{{ {}}}", fields.collect::<String>())
        }
        (other, _) => other.to_string().replace("NaN", "nan"),
    }
}

/// Each value of each field that is set. The name of an extension gets `brackets`.
fn entries(message: &DynamicMessage, [open, close]: [char; 2]) -> Vec<(String, String)> {
    let fields = message.fields().map(|(it, value)| (it.name().to_owned(), it.kind(), value));
    let extensions = message
        .extensions()
        .map(|(it, value)| (format!("{open}{}{close}", it.full_name()), it.kind(), value));
    let mut all = Vec::new();
    for (name, kind, value) in fields.chain(extensions) {
        let values = match (value, &kind) {
            (Value::List(list), _) => list.iter().map(|it| literal(it, &kind)).collect(),
            (Value::Map(map), Kind::Message(entry)) => {
                let (keys, values) =
                    (entry.map_entry_key_field().kind(), entry.map_entry_value_field().kind());
                let pairs = map.iter().map(|(key, it)| {
                    format!(
                        "{{ key: {} value: {} }}",
                        literal(&key.clone().into(), &keys),
                        literal(it, &values)
                    )
                });
                let sorted: BTreeSet<_> = pairs.collect();
                sorted.into_iter().collect()
            }
            _ => vec![literal(value, &kind)],
        };
        all.extend(values.into_iter().map(|it| (name.clone(), it)));
    }
    all
}

fn type_name(kind: &Kind) -> String {
    match kind {
        Kind::Message(it) => format!(".{}", it.full_name()),
        Kind::Enum(it) => format!(".{}", it.full_name()),
        scalar => format!("{scalar:?}"),
    }
}

fn range(first: i64, last: i64, max: i64) -> String {
    match last {
        _ if last == first => first.to_string(),
        _ if last >= max => format!("{first} to max"),
        _ => format!("{first} to {last}"),
    }
}

impl Printer {
    fn line(&mut self, text: impl AsRef<str>) {
        self.out.extend(["  ".repeat(self.depth).as_str(), text.as_ref(), "\n"]);
    }

    fn open(&mut self, head: String) {
        if self.depth == 0 && !self.out.ends_with("@RootNode\n") {
            self.out.push('\n');
        }
        self.line(head + " {");
        self.depth += 1;
    }

    fn close(&mut self) {
        self.depth -= 1;
        self.line("}");
    }

    fn block(&mut self, head: String, body: impl FnOnce(&mut Self)) {
        self.open(head);
        body(self);
        self.close();
    }

    fn syntax(&mut self, file: &FileDescriptor) {
        self.line(format!("syntax = \"proto{}\";", if is_proto3(file) { 3 } else { 2 }));
    }

    fn options(&self, options: &DynamicMessage) -> Vec<String> {
        let all =
            entries(options, ['(', ')']).into_iter().filter(|it| !self.is_bare || !it.0.starts_with('('));
        all.filter(|it| it.0 != "uninterpreted_option")
            .map(|(name, value)| format!("{name} = {value}"))
            .collect()
    }

    fn statements(&mut self, options: &DynamicMessage) {
        for option in self.options(options) {
            self.line(format!("option {option};"));
        }
    }

    fn bracketed(&self, mut first: Vec<String>, options: &DynamicMessage) -> String {
        first.extend(self.options(options));
        if first.is_empty() { String::new() } else { format!(" [{}]", first.join(", ")) }
    }

    fn types(&mut self, file: &FileDescriptor) {
        self.is_proto3 = is_proto3(file);
        self.implied = implied_messages(file);
        for message in self.declared(file.messages(), file.extensions()) {
            self.declare(message);
        }
        for enumeration in file.enums() {
            self.enumeration(&enumeration);
        }
    }

    /// The messages of one level that need a declaration, and whether that is a placeholder.
    fn declared(
        &mut self,
        all: impl Iterator<Item = MessageDescriptor>,
        extensions: impl Iterator<Item = ExtensionDescriptor>,
    ) -> Vec<(MessageDescriptor, bool)> {
        for omitted in extensions.filter(|it| self.is_bare && it.is_group()) {
            self.implied.remove(type_name(&omitted.kind()).trim_start_matches('.'));
        }
        let mut all: Vec<_> =
            all.map(|message| (message.clone(), self.implied.contains(message.full_name()))).collect();
        all.truncate(all.iter().rposition(|it| !it.1).map_or(0, |last| last + 1));
        all.retain(|it| !(self.omits_positions && it.1));
        for (entry, is_placeholder) in all.iter_mut().filter(|it| it.0.is_map_entry()) {
            self.implied.remove(entry.full_name());
            *is_placeholder = false;
        }
        all
    }

    fn declare(&mut self, (message, is_placeholder): (MessageDescriptor, bool)) {
        if is_placeholder {
            self.line(format!("message {}{PLACEHOLDER} {{}}", message.name()));
        } else {
            self.block(format!("message {}", message.name()), |this| this.body(&message));
        }
    }

    fn body(&mut self, message: &MessageDescriptor) {
        self.statements(&message.options());
        let mut declared = self.declared(message.child_messages(), message.child_extensions());
        // Before the maps and groups, a message has the same position for protoc and for older nodes.
        if message.child_messages().any(|it| self.implied.contains(it.full_name())) {
            for nested in declared.drain(..) {
                self.declare(nested);
            }
        }
        let print = |this: &mut Self, it: FieldDescriptor| {
            this.field(&Field::of(&it), it.field_descriptor_proto(), &it.options(), Some(message))
        };
        let mut oneofs = HashSet::new();
        for proto in &message.descriptor_proto().field {
            let Some(field) = message.get_field(proto.number().cast_unsigned()) else { continue };
            let oneof = if proto.proto3_optional() { None } else { field.containing_oneof() };
            match oneof {
                Some(_) if !oneofs.insert(proto.oneof_index) => {}
                Some(oneof) => self.block(format!("oneof {}", oneof.name()), |this| {
                    this.statements(&oneof.options());
                    for member in oneof.fields() {
                        print(this, member);
                    }
                }),
                None => print(self, field),
            }
        }
        for nested in declared {
            self.declare(nested);
        }
        for enumeration in message.child_enums() {
            self.enumeration(&enumeration);
        }
        let numbers =
            |it: std::ops::Range<u32>| range(it.start.into(), i64::from(it.end) - 1, MAX_NUMBER.into());
        for reserved in message.reserved_ranges() {
            self.line(format!("reserved {};", numbers(reserved)));
        }
        for name in message.reserved_names() {
            self.line(format!("reserved {};", quoted(name.as_bytes())));
        }
        if !self.is_bare {
            for extensions in message.extension_ranges() {
                self.line(format!("extensions {};", numbers(extensions)));
            }
            self.extensions(message.child_extensions());
        }
    }

    /// The label and the options of a field.
    fn attributes(&self, proto: &FieldDescriptorProto, options: &DynamicMessage) -> (&'static str, String) {
        let label = match proto.label() {
            _ if proto.oneof_index.is_some() && !proto.proto3_optional() => "",
            Label::Repeated => "repeated ",
            Label::Required => "required ",
            Label::Optional if !self.is_proto3 || proto.proto3_optional() => "optional ",
            Label::Optional => "",
        };
        let default = proto.default_value.as_ref().map(|it| match proto.r#type() {
            Type::String => format!("default = {}", quoted(it.as_bytes())),
            Type::Bytes => format!("default = \"{it}\""),
            _ => format!("default = {it}"),
        });
        let json = Some(json_name(proto))
            .filter(|it| proto.extendee.is_none() && *it != default_json_name(proto.name()));
        let json = json.map(|it| format!("json_name = {}", quoted(it.as_bytes())));
        (label, self.bracketed(default.into_iter().chain(json).collect(), options))
    }

    fn field(
        &mut self,
        field: &Field,
        proto: &FieldDescriptorProto,
        options: &DynamicMessage,
        owner: Option<&MessageDescriptor>,
    ) {
        let (label, options) = self.attributes(proto, options);
        let number = field.number;
        let nested = field.kind.as_message().filter(|it| it.parent_message().as_ref() == owner);
        let kind = match nested {
            Some(group) if field.wire_type == GROUP && self.implied.remove(group.full_name()) => {
                return self.block(format!("{label}group {} = {number}{options}", group.name()), |this| {
                    this.body(group)
                });
            }
            Some(entry)
                if self.implied.contains(entry.full_name())
                    && let Some(pair) = field.map() =>
            {
                format!("map<{}>", pair.map(|it| type_name(&it.kind)).join(", "))
            }
            _ => format!("{label}{}", type_name(&field.kind)),
        };
        self.line(format!("{kind} {} = {number}{options};", proto.name()));
    }

    fn extensions(&mut self, all: impl Iterator<Item = ExtensionDescriptor>) {
        for it in all {
            self.block(format!("extend .{}", it.containing_message().full_name()), |this| {
                this.field(
                    &Field::of_extension(&it),
                    it.field_descriptor_proto(),
                    &it.options(),
                    it.parent_message().as_ref(),
                )
            });
        }
    }

    fn enumeration(&mut self, it: &EnumDescriptor) {
        self.block(format!("enum {}", it.name()), |this| {
            this.statements(&it.options());
            for value in
                it.enum_descriptor_proto().value.iter().filter_map(|value| it.get_value_by_name(value.name()))
            {
                this.line(format!(
                    "{} = {}{};",
                    value.name(),
                    value.number(),
                    this.bracketed(Vec::new(), &value.options())
                ));
            }
            for reserved in it.reserved_ranges() {
                this.line(format!(
                    "reserved {};",
                    range((*reserved.start()).into(), (*reserved.end()).into(), i32::MAX.into())
                ));
            }
            for name in it.reserved_names() {
                this.line(format!("reserved {};", quoted(name.as_bytes())));
            }
        });
    }
}
