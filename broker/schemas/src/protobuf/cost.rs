//! Counts the memory and the steps that protox and prost-reflect will take, before they take them. The sizes are upper bounds,
//! which the tests compare with the real allocations. A step is one turn of a search through a list.

#[cfg(test)]
mod tests;

use std::sync::MutexGuard;

use prost::Message;
use prost_reflect::prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto};

use super::{
    adapt::{each_enum, each_message, each_options, each_type_name},
    descriptor::largest_options,
    payload::Walk,
    tokens::{is_word, tokens},
};
use crate::{
    limits::{DEPTH, NAME_BYTES, PARTS},
    work::turn,
};

/// For a schema with all its imports.
const MEMORY: usize = 192 << 20;
const STEPS: usize = 20_000_000;

/// What a pool holds for each part, besides names.
const FILE_BYTES: usize = 6000;
const TYPE_BYTES: usize = 1700;
const FIELD_BYTES: usize = 1000;
const VALUE_BYTES: usize = 700;
const RANGE_BYTES: usize = 200;
/// The errors of one part. prost-reflect collects all before it returns.
const ERROR_BYTES: usize = 1000;
/// One of protox's errors, while the list of them grows.
const SYNTAX_ERROR_BYTES: usize = 400;
/// A message in an option's value, while that option is interpreted or printed.
const OPTION_BYTES: usize = 1200;

/// What protox allocates for a token within `depth` brackets: its syntax tree, its descriptor and its source locations.
pub(super) fn token_bytes(token: &str, depth: usize, is_in_value: bool) -> usize {
    let locations = |count: usize| count * (300 + 8 * depth);
    let parsed = match token {
        // After an error, protox resumes at these words, even within a value.
        "message" | "enum" | "option" | "import" | "package" | "service" | "extend" => 600,
        // A number is printed again without its exponent.
        _ if is_in_value => {
            100 + if token.parse::<f64>().is_ok() && token.contains(['e', 'E']) { 1000 } else { 0 }
        }
        "{" => 2500 + locations(2),
        "=" => 800 + locations(4),
        "," | "reserved" | "extensions" | "rpc" => 400 + locations(4),
        "optional" | "repeated" | "required" | "stream" => locations(1),
        _ if token.starts_with(|it: char| it.is_ascii_alphanumeric() || it == ';') => 30,
        _ => 250,
    };
    parsed + SYNTAX_ERROR_BYTES * lexical_errors(token)
}

/// At least the errors that protox collects for a token: for a letter behind a number, or for a stray character.
fn lexical_errors(token: &str) -> usize {
    match token.as_bytes() {
        [b'0'..=b'9' | b'.', ..] => {
            token.split(|it: char| it.is_ascii_digit() || it == '.').filter(|it| !it.is_empty()).count()
        }
        [first, ..] if is_word(*first) || b"\"'(){}[]<>,:;=+-/".contains(first) => 0,
        _ => token.len(),
    }
}

#[derive(Default)]
pub(super) struct Cost {
    is_unlimited: bool,
    kept: usize,
    /// The most that was in use at once.
    peak: usize,
    turn: Option<MutexGuard<'static, ()>>,
    /// What linking the current file needs besides.
    linking: usize,
    steps: usize,
    files: usize,
    extensions: usize,
    /// The maxima in all files so far.
    name_bytes: usize,
    scopes: usize,
    ranges: usize,
    enum_values: usize,
    /// The steps for setting one field: the other fields of its oneof are cleared, and its default is copied.
    assignment: usize,
}

/// The size of one file.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    parts: usize,
    bytes: usize,
    type_name: usize,
}

impl Size {
    /// Every part stores its full name and its path twice, so long names multiply.
    fn add(&mut self, count: usize, bytes: usize, scope: &str) {
        self.parts += count;
        if count > 0 {
            self.bytes += count * (bytes + 2 * scope.len() + 16 * depth(scope));
        }
    }
}

fn depth(scope: &str) -> usize {
    if scope.len() > NAME_BYTES { 0 } else { 1 + scope.bytes().filter(|it| *it == b'.').count() }
}

impl Cost {
    /// For a schema that was stored before the limits on memory and steps existed.
    pub(super) fn unlimited() -> Self {
        Self { is_unlimited: true, ..Self::default() }
    }

    pub(super) fn kept(&self) -> usize {
        self.kept
    }

    /// The pool was dropped.
    pub(super) fn restart(&mut self) {
        *self = Self {
            is_unlimited: self.is_unlimited,
            peak: self.peak,
            turn: self.turn.take(),
            ..Self::default()
        };
    }

    /// Counts memory that is freed before the next call.
    pub(super) fn borrow(&mut self, bytes: usize) -> Result<(), String> {
        if self.kept + bytes > MEMORY && !self.is_unlimited {
            return Err(format!(
                "it needs more than {} MiB of memory with its imports: split it",
                MEMORY >> 20
            ));
        }
        self.peak = self.peak.max(self.kept + bytes);
        self.turn = self.turn.take().or_else(|| turn(self.peak));
        Ok(())
    }

    fn keep(&mut self, bytes: usize) -> Result<(), String> {
        self.borrow(bytes).map(|()| self.kept += bytes)
    }

    fn take(&mut self, steps: usize, cause: &str) -> Result<(), String> {
        self.steps += steps;
        if self.steps > STEPS && !self.is_unlimited {
            Err(format!("it takes too many steps to check its {cause}"))
        } else {
            Ok(())
        }
    }

    pub(super) fn decode_descriptor(&mut self, bytes: usize, walk: &Walk) -> Result<(), String> {
        self.borrow(8 * bytes + 100 * walk.values + 1000 * walk.messages)
    }

    pub(super) fn import(&mut self, name: &str, is_new: bool) -> Result<(), String> {
        self.keep(if is_new { 150 + 3 * name.len() } else { 0 })?;
        self.take(40 + name.len() / 8 + if is_new { self.lookup() } else { 0 }, "imports")
    }

    /// The steps for trying a name in each scope.
    fn lookup(&self) -> usize {
        self.scopes * (10 + self.name_bytes / 8)
    }

    /// Counts the parts of a file, before its imports are read.
    pub(super) fn hold(&mut self, file: &mut FileDescriptorProto) -> Result<Size, String> {
        let package = file.package();
        let bytes = FILE_BYTES + 6 * file.encoded_len() + RANGE_BYTES * file.dependency.len();
        let mut size = Size {
            parts: 0,
            bytes: bytes + depth(package) * (RANGE_BYTES + package.len()),
            type_name: package.len(),
        };
        size.add(file.extension.len(), TYPE_BYTES + package.len(), package);
        self.files += 1;
        self.extensions += file.extension.len();
        self.note_names(package, file.extension.iter().map(|it| it.name()));
        for service in &file.service {
            size.add(1 + service.method.len(), FIELD_BYTES + 2 * service.name().len(), package);
            size.type_name = size.type_name.max(package.len() + service.name().len());
        }
        let mut steps = 0;
        each_message(file, &mut |name, message| steps += self.hold_message(name, message, &mut size));
        each_enum(file, &mut |scope, it| {
            size.add(1, TYPE_BYTES, scope);
            size.add(it.value.len(), VALUE_BYTES, scope);
            size.add(it.reserved_range.len(), RANGE_BYTES, "");
            size.bytes += RANGE_BYTES * it.reserved_name.len();
            size.type_name = size.type_name.max(scope.len() + it.name().len());
            self.note_names(scope, it.value.iter().map(|it| it.name()).chain([it.name()]));
            self.enum_values = self.enum_values.max(it.value.len());
            // The values are sorted by insertion.
            steps += it.value.len() * (it.reserved_range.len() + it.value.len() / 256);
        });
        if size.parts > PARTS || size.type_name > NAME_BYTES {
            return Err(format!(
                "a file may have {PARTS} messages, fields and values, and type names of {NAME_BYTES} bytes"
            ));
        }
        // Until they are interpreted, options are held as they were parsed.
        each_options(file, &mut |all| {
            size.bytes += all.iter().map(|it| 600 + 150 * it.name.len()).sum::<usize>()
        });
        self.take(steps, "numbers against their reserved and extension ranges")?;
        self.keep(size.bytes).map(|()| size)
    }

    /// Returns the steps for checking the numbers of its fields.
    fn hold_message(&mut self, name: &str, message: &DescriptorProto, size: &mut Size) -> usize {
        if size.bytes > MEMORY && !self.is_unlimited {
            return 0;
        }
        size.add(1, TYPE_BYTES, name);
        size.add(message.field.len(), FIELD_BYTES, name);
        size.add(message.extension.len(), TYPE_BYTES + name.len(), name);
        size.add(message.reserved_range.len(), RANGE_BYTES, "");
        size.bytes += RANGE_BYTES * (message.reserved_name.len() + message.extension_range.len());
        size.bytes += message.oneof_decl.len() * (VALUE_BYTES + 2 * name.len() + 16 * depth(name));
        size.type_name = size.type_name.max(name.len());
        self.note_names(name, message.field.iter().chain(&message.extension).map(|it| it.name()));
        self.extensions += message.extension.len();
        let alternatives =
            message.field.iter().filter(|it| it.oneof_index.is_some() && !it.proto3_optional());
        self.assignment = self.assignment.max(4 * alternatives.count());
        let ranges = message.reserved_range.len() + message.extension_range.len();
        self.ranges = self.ranges.max(ranges);
        message.field.len() * ranges
    }

    fn note_names<'a>(&mut self, scope: &str, names: impl Iterator<Item = &'a str>) {
        self.name_bytes = self.name_bytes.max(scope.len() + names.map(str::len).max().unwrap_or(0));
        self.scopes = self.scopes.max(2 + depth(scope));
    }

    /// Counts what depends on the imports of a file.
    pub(super) fn link(&mut self, file: &mut FileDescriptorProto, size: Size) -> Result<(), String> {
        let mut names = 0;
        // After an error, each package is searched in all files.
        let mut lookups = depth(file.package()) * self.files;
        each_type_name(file, &mut |scope, name| {
            names += 1;
            lookups += if name.starts_with('.') {
                0
            } else {
                (2 + depth(scope)) * (10 + (scope.len() + name.len()) / 8)
            };
        });
        self.take(lookups, "type names in their scopes")?;
        let mut searches = 0;
        let mut count = |it: &FieldDescriptorProto| {
            searches += it.extendee.as_ref().map_or(0, |_| self.ranges);
            searches +=
                it.type_name.as_ref().and(it.default_value.as_ref()).map_or(0, |_| 2 * self.enum_values);
            self.assignment = self.assignment.max(it.default_value().len() / 256);
        };
        for extension in &file.extension {
            count(extension);
        }
        each_message(file, &mut |_, message| {
            for field in message.field.iter().chain(&message.extension) {
                count(field);
            }
        });
        self.take(searches, "extensions and defaults")?;
        self.keep(names * 4 * self.name_bytes.min(NAME_BYTES))?;
        self.linking = size.bytes + size.parts * (ERROR_BYTES + 6 * file.name().len());
        self.borrow(self.linking)
    }

    pub(super) fn interpret_options(
        &mut self,
        file: &mut FileDescriptorProto,
        encoded: Option<&[u8]>,
    ) -> Result<(), String> {
        let mut values = encoded.map_or(0, |it| it.len().saturating_sub(file.encoded_len()) / 2);
        let mut largest = encoded.map_or(0, |it| largest_options(it) / 2);
        let mut lookups = 0;
        let mut deepest = 0;
        each_options(file, &mut |all| {
            let before = values;
            for option in all {
                let mut depth = option.name.len();
                values += depth;
                deepest = deepest.max(depth);
                lookups += option
                    .name
                    .iter()
                    .filter(|it| it.is_extension)
                    .map(|it| 1 + it.name_part.len() / 64)
                    .sum::<usize>();
                for token in tokens(option.aggregate_value()) {
                    depth = (depth + usize::from(matches!(token.text, "{" | "<")))
                        .saturating_sub(matches!(token.text, "}" | ">").into());
                    deepest = deepest.max(depth);
                    values += usize::from(matches!(token.text, "{" | "<" | ":" | "," | "["));
                }
            }
            largest = largest.max(values - before);
        });
        if deepest >= DEPTH - 1 {
            return Err(format!("an option is nested more than {DEPTH} levels deep"));
        }
        self.take(
            lookups * self.lookup() + values * (self.extensions + self.assignment + 4 * deepest),
            "options",
        )?;
        // Printing names each value's field, and an error its file.
        self.borrow(
            self.linking
                + largest * OPTION_BYTES
                + values * 6 * self.name_bytes
                + lookups * 3 * file.name().len(),
        )
    }
}
