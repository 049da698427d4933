//! Visits the parts of a descriptor that is not linked yet.
//!
//! A *scope* is the full name of the package or the message in which a part is declared.

use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, UninterpretedOption,
};

/// Visits each message with its full name, before its nested messages.
pub(super) fn each_message(
    file: &mut FileDescriptorProto,
    visit: &mut dyn FnMut(&str, &mut DescriptorProto),
) {
    let mut scope = file.package().to_owned();
    each_message_in(&mut scope, &mut file.message_type, visit);
}

/// Visits each enum with its scope.
pub(super) fn each_enum(
    file: &mut FileDescriptorProto,
    visit: &mut dyn FnMut(&str, &mut EnumDescriptorProto),
) {
    for enumeration in &mut file.enum_type {
        visit(file.package.as_deref().unwrap_or_default(), enumeration);
    }

    each_message(file, &mut |scope, message| {
        for enumeration in &mut message.enum_type {
            visit(scope, enumeration);
        }
    });
}

/// Visits the options of each part that has any, as source text gives them.
pub(super) fn each_options(
    file: &mut FileDescriptorProto,
    visit: &mut dyn FnMut(&mut Vec<UninterpretedOption>),
) {
    // Each kind of part has its own type of options, and these types share no trait.
    macro_rules! visit_options_of {
        ($($parts:expr),+) => {{$(
            for part in $parts {
                if let Some(options) = &mut part.options {
                    visit(&mut options.uninterpreted_option);
                }
            }
        )+}};
    }

    let methods = file.service.iter_mut().flat_map(|service| &mut service.method);
    visit_options_of!(methods, &mut file.service, &mut file.extension, [&mut *file]);

    each_enum(file, &mut |_, enumeration| visit_options_of!(&mut enumeration.value, [enumeration]));
    each_message(file, &mut |_, message| {
        visit_options_of!(
            &mut message.field,
            &mut message.extension,
            &mut message.oneof_decl,
            &mut message.extension_range,
            [message]
        )
    });
}

/// Visits each use of a type's name, with its scope.
pub(super) fn each_type_name(file: &mut FileDescriptorProto, visit: &mut dyn FnMut(&str, &mut String)) {
    let methods = file.service.iter_mut().flat_map(|service| &mut service.method);
    let in_methods = methods.flat_map(|method| method.input_type.iter_mut().chain(&mut method.output_type));
    for name in in_methods.chain(type_names(&mut file.extension)) {
        visit(file.package.as_deref().unwrap_or_default(), name);
    }

    each_message(file, &mut |scope, message| {
        for name in type_names(&mut message.field).chain(type_names(&mut message.extension)) {
            visit(scope, name);
        }
    });
}

/// Visits `messages` and those within them. `name` holds their scope, and is reused for their full names.
fn each_message_in(
    name: &mut String,
    messages: &mut [DescriptorProto],
    visit: &mut dyn FnMut(&str, &mut DescriptorProto),
) {
    let scope_length = name.len();
    let separator = if scope_length == 0 { "" } else { "." };

    for message in messages {
        name.extend([separator, message.name()]);
        visit(name, message);
        each_message_in(name, &mut message.nested_type, visit);
        name.truncate(scope_length);
    }
}

/// The names of the fields' types, and of the messages that they extend.
fn type_names(fields: &mut [FieldDescriptorProto]) -> impl Iterator<Item = &mut String> {
    fields.iter_mut().flat_map(|field| field.type_name.iter_mut().chain(&mut field.extendee))
}
