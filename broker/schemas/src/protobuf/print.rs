//! Prints a descriptor as source text that compiles to the same descriptor.
//!
//! Nested messages keep their order, because records name them by position (their *message indexes*). A `map` or a
//! `group` *implies* a message, which is counted last unless a declaration holds its position.
//!
//! The registry stores hashes of this text, so its layout must not change.

mod literals;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    ops::Range,
};

use prost_reflect::{
    DynamicMessage, EnumDescriptor, ExtensionDescriptor, FieldDescriptor, FileDescriptor, Kind,
    MessageDescriptor, ServiceDescriptor,
    prost_types::{
        FieldDescriptorProto,
        field_descriptor_proto::{Label, Type},
    },
};

use self::literals::option_values;
pub(super) use self::literals::quoted;
use super::{
    adapt::{Imports, default_json_name, is_proto3, json_name},
    indexes::{PLACEHOLDER_SUFFIX, implied_messages},
    mapping::Field,
    wire_format::{GROUP, MAX_FIELD_NUMBER},
};

pub(super) fn file(file: &FileDescriptor, imports: &Imports) -> String {
    Printer::new(Detail::Complete).whole_file(file, imports)
}

/// Like `file`, without the declarations that serve only to keep the message indexes.
pub(super) fn without_positions(file: &FileDescriptor, imports: &Imports) -> String {
    Printer::new(Detail::WithoutPositions).whole_file(file, imports)
}

/// Prints one file with the types of `root` and of all its imports, apart from those in `google/protobuf`.
pub(super) fn with_imports(root: &FileDescriptor) -> String {
    let mut standard_imports = BTreeSet::new();
    let mut packages = Packages::new();
    for file in root.parent_pool().files() {
        if file.name().starts_with("google/protobuf/") {
            standard_imports.insert(file.name().to_owned());
        } else {
            let package = file.package_name().split_terminator('.').map(str::to_owned).collect();
            packages.entry(package).or_default().push(file);
        }
    }
    // Only options and extensions need this file.
    standard_imports.remove("google/protobuf/descriptor.proto");

    let mut printer = Printer::new(Detail::TypesOnly);
    printer.syntax(root);
    if packages.len() == 1 {
        printer.package(root);
    }
    for name in &standard_imports {
        printer.line(format!("import \"{name}\";"));
    }
    printer.packages(&packages, root);
    printer.out
}

/// Files by the components of their package's name.
type Packages = BTreeMap<Vec<String>, Vec<FileDescriptor>>;

#[derive(Clone, Copy, PartialEq)]
enum Detail {
    Complete,
    /// Without the declarations that serve only to keep the message indexes.
    WithoutPositions,
    /// Also without custom options and extensions, which need imports.
    TypesOnly,
}

/// A message that needs a declaration of its own.
struct Declaration {
    message: MessageDescriptor,
    /// Whether a group defines the message, so that the declaration only holds its position.
    is_placeholder: bool,
}

struct Printer {
    detail: Detail,
    out: String,
    /// The number of open blocks.
    depth: usize,
    /// The syntax of the file whose types are being printed.
    is_proto3: bool,
    /// The full names of the messages that a map or a group will imply when it is printed.
    implied: HashSet<String>,
}

impl Printer {
    fn new(detail: Detail) -> Self {
        Self { detail, out: String::new(), depth: 0, is_proto3: false, implied: HashSet::new() }
    }

    fn whole_file(mut self, file: &FileDescriptor, imports: &Imports) -> String {
        self.syntax(file);
        self.package(file);
        self.imports(imports);
        self.option_statements(&file.options());
        self.types(file);
        self.extensions(file.extensions());
        for service in file.services() {
            self.service(&service);
        }
        self.out
    }

    fn syntax(&mut self, file: &FileDescriptor) {
        let version = if is_proto3(file) { 3 } else { 2 };
        self.line(format!("syntax = \"proto{version}\";"));
    }

    fn package(&mut self, file: &FileDescriptor) {
        if !file.package_name().is_empty() {
            self.line(format!("package {};", file.package_name()));
        }
    }

    fn imports(&mut self, imports: &Imports) {
        let public: HashSet<i32> = imports.public.iter().copied().collect();

        // Descriptors from different compilers list imports in different orders.
        let sorted: BTreeSet<_> = imports.names.iter().zip(0_i32..).collect();
        for (name, index) in sorted {
            let modifier = if public.contains(&index) { "public " } else { "" };
            self.line(format!("import {modifier}{};", quoted(name.as_bytes())));
        }
    }

    /// Prints the types of all packages. If there are several, each becomes a message, so that full names stay valid.
    fn packages(&mut self, packages: &Packages, root: &FileDescriptor) {
        let mut open_package: &[String] = &[];
        for (package, files) in packages {
            let package: &[String] = if packages.len() == 1 { &[] } else { &package[..] };
            let shared = open_package.iter().zip(package).take_while(|(left, right)| left == right).count();
            for _ in shared..open_package.len() {
                self.close_block();
            }
            for name in &package[shared..] {
                self.open_block(format!("message {name}"));
            }
            open_package = package;

            for file in files.iter().rev() {
                // AsyncAPI's tools find the first message by this comment.
                if file == root {
                    self.line("// @RootNode");
                }
                self.types(file);
            }
        }

        for _ in open_package {
            self.close_block();
        }
    }

    /// Prints the messages and enums of a file.
    fn types(&mut self, file: &FileDescriptor) {
        self.is_proto3 = is_proto3(file);
        self.implied = implied_messages(file);

        for declaration in self.declarations(file.messages(), file.extensions()) {
            self.declare(declaration);
        }
        for enumeration in file.enums() {
            self.enumeration(&enumeration);
        }
    }

    /// Chooses which `messages` of one level are declared. `extensions` are those on the same level.
    fn declarations(
        &mut self,
        messages: impl Iterator<Item = MessageDescriptor>,
        extensions: impl Iterator<Item = ExtensionDescriptor>,
    ) -> Vec<Declaration> {
        // An extension that is left out cannot imply its group.
        if self.detail == Detail::TypesOnly {
            for omitted in extensions.filter(ExtensionDescriptor::is_group) {
                self.implied.remove(type_name(&omitted.kind()).trim_start_matches('.'));
            }
        }

        let mut declarations: Vec<_> = messages
            .map(|message| Declaration {
                is_placeholder: self.implied.contains(message.full_name()),
                message,
            })
            .collect();

        // An implied message needs a declaration only if the position of a later message depends on it.
        let last_declared = declarations.iter().rposition(|declaration| !declaration.is_placeholder);
        declarations.truncate(last_declared.map_or(0, |index| index + 1));
        if self.detail != Detail::Complete {
            declarations.retain(|declaration| !declaration.is_placeholder);
        }

        // The entry of a map is declared in full instead, and its field is printed as a list of entries.
        for declaration in &mut declarations {
            if declaration.message.is_map_entry() {
                self.implied.remove(declaration.message.full_name());
                declaration.is_placeholder = false;
            }
        }
        declarations
    }

    fn declare(&mut self, declaration: Declaration) {
        let Declaration { message, is_placeholder } = declaration;
        if is_placeholder {
            self.line(format!("message {}{PLACEHOLDER_SUFFIX} {{}}", message.name()));
        } else {
            self.message_block(format!("message {}", message.name()), &message);
        }
    }

    /// Prints the definition of a message or a group, which begins with `head`.
    fn message_block(&mut self, head: String, message: &MessageDescriptor) {
        self.open_block(head);
        self.option_statements(&message.options());

        // If a map or a group implies a message here, the nested messages are printed before the fields. protoc and
        // older nodes then give them the same positions.
        let mut nested = self.declarations(message.child_messages(), message.child_extensions());
        if message.child_messages().any(|child| self.implied.contains(child.full_name())) {
            for declaration in nested.drain(..) {
                self.declare(declaration);
            }
        }

        self.fields(message);
        for declaration in nested {
            self.declare(declaration);
        }
        for enumeration in message.child_enums() {
            self.enumeration(&enumeration);
        }

        for numbers in message.reserved_ranges() {
            self.line(format!("reserved {};", field_number_range(numbers)));
        }
        self.reserved_names(message.reserved_names());

        if self.detail != Detail::TypesOnly {
            for numbers in message.extension_ranges() {
                self.line(format!("extensions {};", field_number_range(numbers)));
            }
            self.extensions(message.child_extensions());
        }
        self.close_block();
    }

    /// Prints the fields in the order of their declaration. A whole oneof takes the place of its first field.
    fn fields(&mut self, message: &MessageDescriptor) {
        let mut printed_oneofs = HashSet::new();
        for proto in &message.descriptor_proto().field {
            let Some(field) = message.get_field(proto.number().cast_unsigned()) else { continue };

            let oneof = if proto.proto3_optional() { None } else { field.containing_oneof() };
            let Some(oneof) = oneof else {
                self.message_field(&field, message);
                continue;
            };

            if printed_oneofs.insert(proto.oneof_index) {
                self.open_block(format!("oneof {}", oneof.name()));
                self.option_statements(&oneof.options());
                for member in oneof.fields() {
                    self.message_field(&member, message);
                }
                self.close_block();
            }
        }
    }

    fn message_field(&mut self, field: &FieldDescriptor, message: &MessageDescriptor) {
        self.field(&Field::of(field), field.field_descriptor_proto(), &field.options(), Some(message));
    }

    fn extensions(&mut self, extensions: impl Iterator<Item = ExtensionDescriptor>) {
        for extension in extensions {
            self.open_block(format!("extend .{}", extension.containing_message().full_name()));
            self.field(
                &Field::of_extension(&extension),
                extension.field_descriptor_proto(),
                &extension.options(),
                extension.parent_message().as_ref(),
            );
            self.close_block();
        }
    }

    /// Prints a field or an extension. `scope` is the message in which it is declared.
    fn field(
        &mut self,
        field: &Field,
        proto: &FieldDescriptorProto,
        options: &DynamicMessage,
        scope: Option<&MessageDescriptor>,
    ) {
        let label = self.label(proto);
        let options = self.bracketed_options(pseudo_options(proto), options);
        let number = field.number;

        // A map or a group implies a message in its own scope.
        let sibling = field.kind.as_message().filter(|message| message.parent_message().as_ref() == scope);
        if let Some(group) = sibling
            && field.wire_type == GROUP
            && self.implied.remove(group.full_name())
        {
            self.message_block(format!("{label}group {} = {number}{options}", group.name()), group);
            return;
        }

        let is_implied = sibling.is_some_and(|message| self.implied.contains(message.full_name()));
        let field_type = if is_implied && let Some(map) = field.map_fields() {
            format!("map<{}, {}>", type_name(&map.key.kind), type_name(&map.value.kind))
        } else {
            format!("{label}{}", type_name(&field.kind))
        };
        self.line(format!("{field_type} {} = {number}{options};", proto.name()));
    }

    fn label(&self, proto: &FieldDescriptorProto) -> &'static str {
        let is_in_declared_oneof = proto.oneof_index.is_some() && !proto.proto3_optional();
        if is_in_declared_oneof {
            return "";
        }

        match proto.label() {
            Label::Repeated => "repeated ",
            Label::Required => "required ",
            Label::Optional if !self.is_proto3 || proto.proto3_optional() => "optional ",
            Label::Optional => "",
        }
    }

    fn enumeration(&mut self, enumeration: &EnumDescriptor) {
        self.open_block(format!("enum {}", enumeration.name()));
        self.option_statements(&enumeration.options());

        // The descriptor has the values in the order of their declaration.
        for proto in &enumeration.enum_descriptor_proto().value {
            let Some(value) = enumeration.get_value_by_name(proto.name()) else { continue };
            let options = self.bracketed_options(Vec::new(), &value.options());
            self.line(format!("{} = {}{options};", value.name(), value.number()));
        }

        for numbers in enumeration.reserved_ranges() {
            let range =
                number_range(i64::from(*numbers.start()), i64::from(*numbers.end()), i64::from(i32::MAX));
            self.line(format!("reserved {range};"));
        }
        self.reserved_names(enumeration.reserved_names());
        self.close_block();
    }

    fn reserved_names<'a>(&mut self, names: impl Iterator<Item = &'a str>) {
        for name in names {
            self.line(format!("reserved {};", quoted(name.as_bytes())));
        }
    }

    fn service(&mut self, service: &ServiceDescriptor) {
        self.open_block(format!("service {}", service.name()));
        self.option_statements(&service.options());

        for method in service.methods() {
            let input = rpc_type(&method.input(), method.is_client_streaming());
            let output = rpc_type(&method.output(), method.is_server_streaming());
            self.open_block(format!("rpc {}{input} returns {output}", method.name()));
            self.option_statements(&method.options());
            self.close_block();
        }
        self.close_block();
    }

    fn option_statements(&mut self, options: &DynamicMessage) {
        for assignment in self.option_assignments(options) {
            self.line(format!("option {assignment};"));
        }
    }

    /// Formats `assignments`, followed by `options`, as the list behind a field or an enum value.
    fn bracketed_options(&self, mut assignments: Vec<String>, options: &DynamicMessage) -> String {
        assignments.extend(self.option_assignments(options));
        if assignments.is_empty() { String::new() } else { format!(" [{}]", assignments.join(", ")) }
    }

    /// Formats each option that is set as `NAME = VALUE`.
    fn option_assignments(&self, options: &DynamicMessage) -> Vec<String> {
        let is_printed = |name: &str| {
            let is_custom = name.starts_with('(');
            if is_custom { self.detail != Detail::TypesOnly } else { name != "uninterpreted_option" }
        };

        let printed = option_values(options).into_iter().filter(|(name, _)| is_printed(name));
        printed.map(|(name, value)| format!("{name} = {value}")).collect()
    }

    fn open_block(&mut self, head: String) {
        // A blank line precedes each top-level block, but must not separate one from its comment.
        if self.depth == 0 && !self.out.ends_with("@RootNode\n") {
            self.out.push('\n');
        }
        self.line(head + " {");
        self.depth += 1;
    }

    fn close_block(&mut self) {
        self.depth -= 1;
        self.line("}");
    }

    fn line(&mut self, text: impl AsRef<str>) {
        self.out.extend(["  ".repeat(self.depth).as_str(), text.as_ref(), "\n"]);
    }
}

/// A field's `default` and `json_name`, which are written like options.
fn pseudo_options(proto: &FieldDescriptorProto) -> Vec<String> {
    let mut assignments = Vec::new();

    if let Some(default) = &proto.default_value {
        assignments.push(match proto.r#type() {
            Type::String => format!("default = {}", quoted(default.as_bytes())),
            // A descriptor has the default of `bytes` escaped already.
            Type::Bytes => format!("default = \"{default}\""),
            _ => format!("default = {default}"),
        });
    }

    let json_name = json_name(proto);
    if proto.extendee.is_none() && json_name != default_json_name(proto.name()) {
        assignments.push(format!("json_name = {}", quoted(json_name.as_bytes())));
    }
    assignments
}

fn type_name(kind: &Kind) -> String {
    match kind {
        Kind::Message(message) => format!(".{}", message.full_name()),
        Kind::Enum(enumeration) => format!(".{}", enumeration.full_name()),
        scalar => format!("{scalar:?}"),
    }
}

fn rpc_type(message: &MessageDescriptor, is_stream: bool) -> String {
    let modifier = if is_stream { "stream " } else { "" };
    format!("({modifier}.{})", message.full_name())
}

fn field_number_range(numbers: Range<u32>) -> String {
    number_range(i64::from(numbers.start), i64::from(numbers.end) - 1, i64::from(MAX_FIELD_NUMBER))
}

/// Formats an inclusive range. `max` is the number for which the word `max` stands.
fn number_range(first: i64, last: i64, max: i64) -> String {
    if last == first {
        first.to_string()
    } else if last >= max {
        format!("{first} to max")
    } else {
        format!("{first} to {last}")
    }
}
