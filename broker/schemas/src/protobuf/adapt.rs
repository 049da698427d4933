//! Rewrites a descriptor so that prost-reflect accepts what protoc does, and reads the original back from the result.
//!
//! | prost-reflect | rewrite |
//! | --- | --- |
//! | rejects `user_name` beside `username` in proto3 | such a file is linked as proto2, and marked by empty source information |
//! | rejects equal JSON names in proto2 | the later ones get a NUL and the field's number |
//! | reports each field once for each range that reserves it | overlapping ranges are merged |
//! | lets a package that is not imported hide a type | type names with a dot are made absolute |
//! | follows `import public` too little or exponentially often | `link` lists every visible file as a plain import |

use std::collections::HashSet;

use prost_reflect::{
    FileDescriptor, Syntax,
    prost_types::{
        DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, UninterpretedOption,
    },
};

/// The imports of a file as it declares them.
pub(super) struct Imports {
    pub(super) names: Vec<String>,
    /// Positions in `names`.
    pub(super) public: Vec<i32>,
    weak: Vec<i32>,
}

impl Imports {
    pub(super) fn take(file: &mut FileDescriptorProto) -> Self {
        Self {
            names: std::mem::take(&mut file.dependency),
            public: std::mem::take(&mut file.public_dependency),
            weak: std::mem::take(&mut file.weak_dependency),
        }
    }
}

pub(super) fn is_proto3(file: &FileDescriptor) -> bool {
    file.syntax() == Syntax::Proto3 || file.file_descriptor_proto().source_code_info.is_some()
}

/// What the compiler derives from a field's name.
pub(super) fn default_json_name(name: &str) -> String {
    let mut words = name.split('_');
    let capitalized =
        |word: &str| word.get(..1).map_or(word.to_owned(), |first| first.to_ascii_uppercase() + &word[1..]);
    words.next().map(str::to_owned).into_iter().chain(words.map(capitalized)).collect()
}

pub(super) fn json_name(field: &FieldDescriptorProto) -> String {
    match &field.json_name {
        Some(name) => name.strip_suffix(&format!("\0{}", field.number())).unwrap_or(name).to_owned(),
        None => default_json_name(field.name()),
    }
}

fn join(scope: &str, name: &str) -> String {
    if scope.is_empty() { name.to_owned() } else { format!("{scope}.{name}") }
}

/// `a.b.c`, `a.b` and `a`.
pub(super) fn scopes(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |it| Some(it.rsplit_once('.')?.0))
}

/// Visits each message with its full name.
pub(super) fn each_message(
    file: &mut FileDescriptorProto,
    visit: &mut dyn FnMut(&str, &mut DescriptorProto),
) {
    fn within(
        name: &mut String,
        all: &mut [DescriptorProto],
        visit: &mut dyn FnMut(&str, &mut DescriptorProto),
    ) {
        let outer = name.len();
        for message in all {
            name.extend([if outer == 0 { "" } else { "." }, message.name()]);
            visit(name, message);
            within(name, &mut message.nested_type, visit);
            name.truncate(outer);
        }
    }
    within(&mut file.package().to_owned(), &mut file.message_type, visit);
}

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
    macro_rules! of {
        ($($owners:expr),+) => {{$(
            for owner in $owners {
                if let Some(options) = &mut owner.options {
                    visit(&mut options.uninterpreted_option);
                }
            }
        )+}};
    }
    of!(
        file.service.iter_mut().flat_map(|it| &mut it.method),
        &mut file.service,
        &mut file.extension,
        [&mut *file]
    );
    each_enum(file, &mut |_, it| of!(&mut it.value, [it]));
    each_message(file, &mut |_, it| {
        of!(&mut it.field, &mut it.extension, &mut it.oneof_decl, &mut it.extension_range, [it])
    });
}

/// Visits each use of a type's name, with its scope.
pub(super) fn each_type_name(file: &mut FileDescriptorProto, visit: &mut dyn FnMut(&str, &mut String)) {
    fn names(fields: &mut [FieldDescriptorProto]) -> impl Iterator<Item = &mut String> {
        fields.iter_mut().flat_map(|it| it.type_name.iter_mut().chain(&mut it.extendee))
    }
    let methods = file.service.iter_mut().flat_map(|it| &mut it.method);
    for name in methods
        .flat_map(|it| it.input_type.iter_mut().chain(&mut it.output_type))
        .chain(names(&mut file.extension))
    {
        visit(file.package.as_deref().unwrap_or_default(), name);
    }
    each_message(file, &mut |scope, message| {
        for name in names(&mut message.field).chain(names(&mut message.extension)) {
            visit(scope, name);
        }
    });
}

/// Other registries accept options that no import defines, and such options do not affect the data. `feature_support` is newer
/// than the built-in `descriptor.proto`.
pub(super) fn drop_custom_options(file: &mut FileDescriptorProto) {
    each_options(file, &mut |all| {
        all.retain(|it| it.name.iter().all(|it| !it.is_extension && it.name_part != "feature_support"))
    });
}

/// `is_imported` tells whether a full name is a package or a type of a visible file.
pub(super) fn make_names_absolute(file: &mut FileDescriptorProto, is_imported: &dyn Fn(&str) -> bool) {
    let mut own: HashSet<String> = scopes(file.package()).map(str::to_owned).collect();
    each_message(file, &mut |name, _| _ = own.insert(name.to_owned()));
    each_enum(file, &mut |scope, it| _ = own.insert(join(scope, it.name())));
    each_type_name(file, &mut |scope, name| {
        let Some((first, _)) = name.split_once('.').filter(|it| !it.0.is_empty()) else { return };
        let exists = |name: String| own.contains(&name) || is_imported(&name);
        if let Some(outer) = scopes(scope).chain([""]).find(|it| exists(join(it, first))) {
            *name = format!(".{}", join(outer, name));
        }
    });
}

pub(super) fn merge_reserved_ranges(file: &mut FileDescriptorProto) {
    macro_rules! merge {
        ($ranges:expr, $overlaps:path) => {{
            let mut merged = $ranges.clone();
            merged.sort_by_key(|it| it.start());
            merged.dedup_by(|next, last| {
                $overlaps(&next.start(), &last.end()).then(|| last.end = last.end.max(next.end)).is_some()
            });
            if merged.len() < $ranges.len() {
                $ranges = merged;
            }
        }};
    }
    // Only the ranges of an enum include their end.
    each_message(file, &mut |_, it| merge!(it.reserved_range, i32::lt));
    each_enum(file, &mut |_, it| merge!(it.reserved_range, i32::le));
}

/// An encoded descriptor does not show the option that allows equal JSON names, so its printed text is checked instead.
pub(super) fn allow_similar_names(file: &mut FileDescriptorProto, is_encoded: bool) -> Result<(), String> {
    let is_proto3 = file.syntax() == "proto3";
    let mut has_similar_names = false;
    each_message(file, &mut |_, message| {
        let mut options =
            message.options.iter().flat_map(|it| &it.uninterpreted_option).flat_map(|it| &it.name);
        let allows_equal = !is_proto3
            || is_encoded
            || options.any(|it| it.name_part == "deprecated_legacy_json_field_conflicts");
        let mut folded = HashSet::new();
        let mut json_names = HashSet::new();
        for field in &mut message.field {
            has_similar_names |=
                is_proto3 && !folded.insert(field.name().replace('_', "").to_ascii_lowercase());
            let name = json_name(field);
            let is_renamed = allows_equal && !json_names.insert(name.clone());
            field.json_name = Some(if is_renamed { format!("{name}\0{}", field.number()) } else { name });
        }
    });
    file.syntax.take_if(|it| it.is_empty() || has_similar_names);
    file.source_code_info = has_similar_names.then(Default::default);
    let mut checked = Ok(());
    each_enum(file, &mut |_, it| {
        if has_similar_names && it.value.first().is_some_and(|it| it.number() != 0) {
            checked = Err(format!("the first value of the proto3 enum '{}' must be 0", it.name()));
        }
    });
    checked
}

pub(super) fn restore(file: &FileDescriptor, imports: &Imports) -> FileDescriptorProto {
    let mut restored = FileDescriptorProto {
        dependency: imports.names.clone(),
        public_dependency: imports.public.clone(),
        weak_dependency: imports.weak.clone(),
        syntax: is_proto3(file).then(|| "proto3".to_owned()),
        source_code_info: None,
        ..file.file_descriptor_proto().clone()
    };
    each_message(&mut restored, &mut |_, message| {
        for field in &mut message.field {
            field.json_name = Some(json_name(field));
        }
    });
    restored
}
