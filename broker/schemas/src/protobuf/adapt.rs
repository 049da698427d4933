//! Rewrites a descriptor so that prost-reflect accepts what protoc does, and reads the original back from the result.
//!
//! | prost-reflect | rewrite |
//! | --- | --- |
//! | rejects `user_name` beside `username` in proto3 | such a file is linked as proto2, and marked by empty source information |
//! | rejects equal JSON names in proto2 | the later ones get a NUL and the field's number |
//! | reports each field once for each range that reserves it | overlapping ranges are merged |
//! | lets a package that is not imported hide a type | type names with a dot are made absolute |
//! | follows `import public` too little or exponentially often | `link` lists every visible file as a plain import |

use std::{collections::HashSet, mem};

use prost_reflect::{
    FileDescriptor, Syntax,
    prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, UninterpretedOption},
};

use super::visit::{each_enum, each_message, each_options, each_type_name};

/// The imports of a file as it declares them.
pub(super) struct Imports {
    pub(super) names: Vec<String>,
    /// Indexes into `names`.
    pub(super) public: Vec<i32>,
    weak: Vec<i32>,
}

impl Imports {
    /// Removes the imports from `file`.
    pub(super) fn take(file: &mut FileDescriptorProto) -> Self {
        Self {
            names: mem::take(&mut file.dependency),
            public: mem::take(&mut file.public_dependency),
            weak: mem::take(&mut file.weak_dependency),
        }
    }
}

/// Drops the options that the built-in `descriptor.proto` does not define.
///
/// Other registries accept options that no import defines, and such options do not affect the data. `feature_support`
/// is a standard option, but newer than the built-in file.
pub(super) fn drop_custom_options(file: &mut FileDescriptorProto) {
    let is_custom = |option: &UninterpretedOption| {
        option.name.iter().any(|part| part.is_extension || part.name_part == "feature_support")
    };
    each_options(file, &mut |options| options.retain(|option| !is_custom(option)));
}

/// Resolves each relative type name that has a dot, by finding the innermost scope that has its first component.
///
/// `is_imported` tells whether a full name is a package or a type of a visible file.
///
/// In the message `a.b.M`, the name `b.T` becomes `.a.b.T`, unless `a.b.M.b` or `a.b.b` exists.
pub(super) fn make_names_absolute(file: &mut FileDescriptorProto, is_imported: &dyn Fn(&str) -> bool) {
    let mut declared: HashSet<String> = enclosing_scopes(file.package()).map(str::to_owned).collect();
    each_message(file, &mut |name, _| _ = declared.insert(name.to_owned()));
    each_enum(file, &mut |scope, enumeration| _ = declared.insert(qualified(scope, enumeration.name())));

    each_type_name(file, &mut |scope, name| {
        let Some((first, _)) = name.split_once('.') else { return };
        let is_absolute = first.is_empty();
        if is_absolute {
            return;
        }

        let found = enclosing_scopes(scope).chain([""]).find(|outer| {
            let full_name = qualified(outer, first);
            declared.contains(&full_name) || is_imported(&full_name)
        });
        if let Some(outer) = found {
            *name = format!(".{}", qualified(outer, name));
        }
    });
}

/// Merges reserved ranges that overlap. If none do, they keep their order.
pub(super) fn merge_reserved_ranges(file: &mut FileDescriptorProto) {
    // The ranges of messages and of enums have different types.
    macro_rules! merge {
        ($ranges:expr, $is_before_end:path) => {{
            let mut merged = $ranges.clone();
            merged.sort_by_key(|range| range.start());
            merged.dedup_by(|next, previous| {
                let overlaps = $is_before_end(&next.start(), &previous.end());
                if overlaps {
                    previous.end = previous.end.max(next.end);
                }
                overlaps
            });

            if merged.len() < $ranges.len() {
                $ranges = merged;
            }
        }};
    }

    // Only the ranges of an enum include their end.
    each_message(file, &mut |_, message| merge!(message.reserved_range, i32::lt));
    each_enum(file, &mut |_, enumeration| merge!(enumeration.reserved_range, i32::le));
}

/// Applies the two rewrites for fields with similar names. `is_encoded` tells whether the file came as a descriptor.
pub(super) fn allow_similar_names(file: &mut FileDescriptorProto, is_encoded: bool) -> Result<(), String> {
    let is_proto3 = file.syntax() == "proto3";

    let mut links_as_proto2 = false;
    each_message(file, &mut |_, message| {
        links_as_proto2 |= is_proto3 && has_similar_field_names(message);

        // An encoded descriptor does not show the option that allows conflicts. Its printed text is checked instead.
        let allows_conflicts = !is_proto3 || is_encoded || has_legacy_conflicts_option(message);
        assign_json_names(message, allows_conflicts);
    });

    if links_as_proto2 || file.syntax().is_empty() {
        file.syntax = None;
    }
    file.source_code_info = links_as_proto2.then(Default::default);

    if links_as_proto2 { check_proto3_enums(file) } else { Ok(()) }
}

/// Undoes the rewrites of the imports, the syntax and the JSON names.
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

/// Whether a file was written in proto3, even if it is linked as proto2.
pub(super) fn is_proto3(file: &FileDescriptor) -> bool {
    file.syntax() == Syntax::Proto3 || file.file_descriptor_proto().source_code_info.is_some()
}

/// A field's JSON name, without the suffix that makes it unique.
pub(super) fn json_name(field: &FieldDescriptorProto) -> String {
    match &field.json_name {
        Some(name) => name.strip_suffix(&format!("\0{}", field.number())).unwrap_or(name).to_owned(),
        None => default_json_name(field.name()),
    }
}

/// The JSON name that the compiler derives from a field's name: `user_name` becomes `userName`.
pub(super) fn default_json_name(name: &str) -> String {
    let mut words = name.split('_');
    let mut json_name = words.next().unwrap_or_default().to_owned();
    for word in words {
        let mut chars = word.chars();
        json_name.extend(chars.next().map(|first| first.to_ascii_uppercase()));
        json_name.push_str(chars.as_str());
    }
    json_name
}

/// For `a.b.c`, yields `a.b.c`, `a.b` and `a`.
pub(super) fn enclosing_scopes(name: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(name), |scope| scope.rsplit_once('.').map(|(outer, _)| outer))
}

fn qualified(scope: &str, name: &str) -> String {
    if scope.is_empty() { name.to_owned() } else { format!("{scope}.{name}") }
}

/// Whether two field names differ only in case and underscores.
fn has_similar_field_names(message: &DescriptorProto) -> bool {
    let mut seen = HashSet::new();
    message.field.iter().any(|field| !seen.insert(field.name().replace('_', "").to_ascii_lowercase()))
}

fn has_legacy_conflicts_option(message: &DescriptorProto) -> bool {
    let options = message.options.iter().flat_map(|options| &options.uninterpreted_option);
    let mut name_parts = options.flat_map(|option| &option.name);
    name_parts.any(|part| part.name_part == "deprecated_legacy_json_field_conflicts")
}

/// Gives each field an explicit JSON name. If conflicts are allowed, a repeated name gets a suffix.
fn assign_json_names(message: &mut DescriptorProto, allows_conflicts: bool) {
    let mut taken = HashSet::new();
    for field in &mut message.field {
        let name = json_name(field);
        let needs_suffix = allows_conflicts && !taken.insert(name.clone());
        field.json_name = Some(if needs_suffix { format!("{name}\0{}", field.number()) } else { name });
    }
}

/// Applies a rule of proto3 that the library skips for a file that is linked as proto2.
fn check_proto3_enums(file: &mut FileDescriptorProto) -> Result<(), String> {
    let mut result = Ok(());
    each_enum(file, &mut |_, enumeration| {
        if enumeration.value.first().is_some_and(|first| first.number() != 0) {
            result = Err(format!("the first value of the proto3 enum '{}' must be 0", enumeration.name()));
        }
    });
    result
}
