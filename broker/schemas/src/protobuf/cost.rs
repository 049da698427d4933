//! Counts the memory and the steps that protox and prost-reflect will take, before they take them.
//!
//! The sizes are upper bounds, which the tests compare with the real allocations. A step is one iteration of a search
//! through a list. Memory is either *kept* by the pool of descriptors, or *temporary*. For each file, the linker calls:
//!
//! 1. `count_file`, for the kept memory of its messages, fields and other parts;
//! 2. `count_import`, for each file that its imports make visible;
//! 3. `count_linking`, for resolving its type names, and for the errors if every part should have one;
//! 4. `count_options`, for interpreting and printing its options.
//!
//! A call fails if the steps so far, or the kept memory with that call's temporary memory, exceed their limit.

mod parsing;
#[cfg(test)]
mod tests;

use prost::Message;
use prost_reflect::prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, UninterpretedOption,
};

pub(super) use self::parsing::token_bytes;
use super::{
    descriptor::largest_options,
    tokens::tokens,
    validate::Validator,
    visit::{each_enum, each_message, each_options, each_type_name},
};
use crate::{
    limits::{DEPTH, NAME_BYTES, PARTS},
    work::{Turn, turn},
};

/// The limits for a schema with all its imports.
const MAX_MEMORY_BYTES: usize = 192 << 20;
const MAX_STEPS: usize = 20_000_000;

/// The memory that prost-reflect's pool of descriptors holds for each kind of part, besides its names.
const FILE_BYTES: usize = 6000;
const TYPE_BYTES: usize = 1700;
const FIELD_BYTES: usize = 1000;
const VALUE_BYTES: usize = 700;
const RANGE_BYTES: usize = 200;
/// The errors of one part. prost-reflect collects all errors before it returns.
const ERROR_BYTES: usize = 1000;
/// A message in an option's value, while that option is interpreted or printed.
const OPTION_BYTES: usize = 1200;

/// The cost of linking one schema so far.
#[derive(Default)]
pub(super) struct Cost {
    is_unlimited: bool,
    /// The memory that the pool keeps.
    kept_bytes: usize,
    /// The most memory that was in use at once.
    peak_bytes: usize,
    /// Held while the work needs much memory, so that only one such operation runs at a time.
    turn: Turn,
    /// The memory that linking the current file needs temporarily.
    linking_bytes: usize,
    steps: usize,
    files: usize,
    extensions: usize,
    maxima: Maxima,
}

/// The largest values in all files so far. They bound what one operation of the libraries can cost.
#[derive(Default)]
struct Maxima {
    /// The length of a full name.
    name_bytes: usize,
    /// The number of scopes in which a name is looked up.
    scopes: usize,
    /// The reserved and extension ranges of a message.
    ranges: usize,
    enum_values: usize,
    /// The steps for setting one field: the other fields of its oneof are cleared, and its default is copied.
    assignment_steps: usize,
}

impl Maxima {
    fn note_names<'a>(&mut self, scope: &str, names: impl Iterator<Item = &'a str>) {
        let longest = names.map(str::len).max().unwrap_or(0);
        self.name_bytes = self.name_bytes.max(scope.len() + longest);
        self.scopes = self.scopes.max(2 + scope_depth(scope));
    }

    fn worst_lookup_steps(&self) -> usize {
        lookup_steps(self.scopes, self.name_bytes)
    }
}

/// The size of one file. Its *parts* are its messages, enums, fields, values and the like.
#[derive(Clone, Copy, Default)]
pub(super) struct FileSize {
    parts: usize,
    bytes: usize,
    longest_type_name: usize,
}

impl FileSize {
    /// Adds `count` parts in `scope`. Each part stores its full name and its path twice, so long names multiply.
    fn add_parts(&mut self, count: usize, bytes_each: usize, scope: &str) {
        self.parts += count;
        if count > 0 {
            self.bytes += count * (bytes_each + scope_bytes(scope));
        }
    }

    fn note_type_name(&mut self, length: usize) {
        self.longest_type_name = self.longest_type_name.max(length);
    }
}

impl Cost {
    /// For a schema that was stored before the limits on memory and steps existed.
    pub(super) fn unlimited() -> Self {
        Self { is_unlimited: true, ..Self::default() }
    }

    pub(super) fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    /// Starts counting anew, after the pool was dropped. The peak and the turn remain.
    pub(super) fn restart(&mut self) {
        *self = Self {
            is_unlimited: self.is_unlimited,
            peak_bytes: self.peak_bytes,
            turn: self.turn.take(),
            ..Self::default()
        };
    }

    /// Counts memory that is freed before the next call, and takes `turn` if the total is large.
    pub(super) fn count_temporary(&mut self, bytes: usize) -> Result<(), String> {
        let total_bytes = self.kept_bytes + bytes;
        if total_bytes > MAX_MEMORY_BYTES && !self.is_unlimited {
            return Err(format!(
                "it needs more than {} MiB of memory with its imports: split it",
                MAX_MEMORY_BYTES >> 20
            ));
        }

        self.peak_bytes = self.peak_bytes.max(total_bytes);
        if self.turn.is_none() {
            self.turn = turn(self.peak_bytes);
        }
        Ok(())
    }

    /// Counts the decoding of a descriptor of `bytes`, which `validator` has checked.
    pub(super) fn count_decoding(&mut self, bytes: usize, validator: &Validator) -> Result<(), String> {
        self.count_temporary(8 * bytes + 100 * validator.values + 1000 * validator.messages)
    }

    /// Counts the parts of a file, before its imports are read.
    pub(super) fn count_file(&mut self, file: &mut FileDescriptorProto) -> Result<FileSize, String> {
        let mut size = self.count_top_level(file);
        let mut steps = 0;
        each_message(file, &mut |name, message| steps += self.count_message(name, message, &mut size));
        each_enum(file, &mut |scope, enumeration| steps += self.count_enum(scope, enumeration, &mut size));
        if size.parts > PARTS || size.longest_type_name > NAME_BYTES {
            return Err(format!(
                "a file may have {PARTS} messages, fields and values, and type names of {NAME_BYTES} bytes"
            ));
        }

        // Until they are interpreted, options are held as they were parsed.
        each_options(file, &mut |options| {
            size.bytes += options.iter().map(|option| 600 + 150 * option.name.len()).sum::<usize>();
        });

        self.take_steps(steps, "numbers against their reserved and extension ranges")?;
        self.count_kept(size.bytes)?;
        Ok(size)
    }

    /// Counts a file that an import makes visible. `is_new` is false if an earlier import has done so already.
    pub(super) fn count_import(&mut self, name: &str, is_new: bool) -> Result<(), String> {
        let mut bytes = 0;
        let mut steps = 40 + name.len() / 8;
        if is_new {
            bytes += 150 + 3 * name.len();
            steps += self.maxima.worst_lookup_steps();
        }

        self.count_kept(bytes)?;
        self.take_steps(steps, "imports")
    }

    /// Counts the work that depends on the imports of a file.
    pub(super) fn count_linking(
        &mut self,
        file: &mut FileDescriptorProto,
        size: FileSize,
    ) -> Result<(), String> {
        // After an error, each package is searched for in all files.
        let mut search_steps = scope_depth(file.package()) * self.files;
        let mut type_names = 0;
        each_type_name(file, &mut |scope, name| {
            type_names += 1;
            if !name.starts_with('.') {
                search_steps += lookup_steps(2 + scope_depth(scope), scope.len() + name.len());
            }
        });
        self.take_steps(search_steps, "type names in their scopes")?;

        let mut field_steps = 0;
        for extension in &file.extension {
            field_steps += self.count_field(extension);
        }
        each_message(file, &mut |_, message| {
            for field in message.field.iter().chain(&message.extension) {
                field_steps += self.count_field(field);
            }
        });
        self.take_steps(field_steps, "extensions and defaults")?;

        self.count_kept(type_names * 4 * self.maxima.name_bytes.min(NAME_BYTES))?;
        self.linking_bytes = size.bytes + size.parts * (ERROR_BYTES + 6 * file.name().len());
        self.count_temporary(self.linking_bytes)
    }

    /// Counts the interpretation of a file's options. `encoded` is the file's encoding, if it came as a descriptor.
    pub(super) fn count_options(
        &mut self,
        file: &mut FileDescriptorProto,
        encoded: Option<&[u8]>,
    ) -> Result<(), String> {
        let mut options = OptionCounts::default();
        if let Some(encoded) = encoded {
            // Decoding has dropped the custom options, each of whose values takes two bytes or more.
            options.values = encoded.len().saturating_sub(file.encoded_len()) / 2;
            options.most_values_per_part = largest_options(encoded) / 2;
        }
        each_options(file, &mut |of_part| options.add_part(of_part));
        if options.depth >= DEPTH - 1 {
            return Err(format!("an option is nested more than {DEPTH} levels deep"));
        }

        let steps_per_value = self.extensions + self.maxima.assignment_steps + 4 * options.depth;
        self.take_steps(
            options.lookups * self.maxima.worst_lookup_steps() + options.values * steps_per_value,
            "options",
        )?;

        // Printing names the field of each value, and an error names its file.
        let name_bytes =
            options.values * 6 * self.maxima.name_bytes + options.lookups * 3 * file.name().len();
        self.count_temporary(self.linking_bytes + options.most_values_per_part * OPTION_BYTES + name_bytes)
    }

    /// Counts the file itself, and its top-level extensions and services.
    fn count_top_level(&mut self, file: &FileDescriptorProto) -> FileSize {
        let package = file.package();
        let file_bytes = FILE_BYTES + 6 * file.encoded_len() + RANGE_BYTES * file.dependency.len();
        let package_bytes = scope_depth(package) * (RANGE_BYTES + package.len());
        let mut size =
            FileSize { parts: 0, bytes: file_bytes + package_bytes, longest_type_name: package.len() };
        self.files += 1;

        size.add_parts(file.extension.len(), TYPE_BYTES + package.len(), package);
        self.extensions += file.extension.len();
        self.maxima.note_names(package, file.extension.iter().map(|extension| extension.name()));

        for service in &file.service {
            size.add_parts(1 + service.method.len(), FIELD_BYTES + 2 * service.name().len(), package);
            size.note_type_name(package.len() + service.name().len());
        }
        size
    }

    /// Adds a message to `size`, and returns the steps for checking the numbers of its fields.
    fn count_message(&mut self, name: &str, message: &DescriptorProto, size: &mut FileSize) -> usize {
        // The file will be rejected anyway.
        if size.bytes > MAX_MEMORY_BYTES && !self.is_unlimited {
            return 0;
        }

        size.add_parts(1, TYPE_BYTES, name);
        size.add_parts(message.field.len(), FIELD_BYTES, name);
        size.add_parts(message.extension.len(), TYPE_BYTES + name.len(), name);
        size.add_parts(message.reserved_range.len(), RANGE_BYTES, "");
        size.bytes += RANGE_BYTES * (message.reserved_name.len() + message.extension_range.len());
        size.bytes += message.oneof_decl.len() * (VALUE_BYTES + scope_bytes(name));
        size.note_type_name(name.len());

        self.extensions += message.extension.len();
        self.maxima
            .note_names(name, message.field.iter().chain(&message.extension).map(|field| field.name()));

        let in_oneofs =
            message.field.iter().filter(|field| field.oneof_index.is_some() && !field.proto3_optional());
        self.maxima.assignment_steps = self.maxima.assignment_steps.max(4 * in_oneofs.count());

        let ranges = message.reserved_range.len() + message.extension_range.len();
        self.maxima.ranges = self.maxima.ranges.max(ranges);
        message.field.len() * ranges
    }

    /// Adds an enum to `size`, and returns the steps for checking and sorting its values.
    fn count_enum(&mut self, scope: &str, enumeration: &EnumDescriptorProto, size: &mut FileSize) -> usize {
        let values = enumeration.value.len();
        size.add_parts(1, TYPE_BYTES, scope);
        size.add_parts(values, VALUE_BYTES, scope);
        size.add_parts(enumeration.reserved_range.len(), RANGE_BYTES, "");
        size.bytes += RANGE_BYTES * enumeration.reserved_name.len();
        size.note_type_name(scope.len() + enumeration.name().len());

        let value_names = enumeration.value.iter().map(|value| value.name());
        self.maxima.note_names(scope, value_names.chain([enumeration.name()]));
        self.maxima.enum_values = self.maxima.enum_values.max(values);

        // The library uses an insertion sort.
        values * (enumeration.reserved_range.len() + values / 256)
    }

    /// Returns the steps for checking an extension's number against the ranges, and for finding an enum's default.
    fn count_field(&mut self, field: &FieldDescriptorProto) -> usize {
        self.maxima.assignment_steps = self.maxima.assignment_steps.max(field.default_value().len() / 256);

        let mut steps = 0;
        if field.extendee.is_some() {
            steps += self.maxima.ranges;
        }
        if field.type_name.is_some() && field.default_value.is_some() {
            steps += 2 * self.maxima.enum_values;
        }
        steps
    }

    fn count_kept(&mut self, bytes: usize) -> Result<(), String> {
        self.count_temporary(bytes)?;
        self.kept_bytes += bytes;
        Ok(())
    }

    /// Counts the steps for checking `what`.
    fn take_steps(&mut self, steps: usize, what: &str) -> Result<(), String> {
        self.steps += steps;
        if self.steps > MAX_STEPS && !self.is_unlimited {
            return Err(format!("it takes too many steps to check its {what}"));
        }
        Ok(())
    }
}

/// The size of all options in a file.
#[derive(Default)]
struct OptionCounts {
    values: usize,
    most_values_per_part: usize,
    /// The lookups of extensions by name. A long name counts as several.
    lookups: usize,
    /// The deepest nesting of an option's name and value.
    depth: usize,
}

impl OptionCounts {
    fn add_part(&mut self, options: &[UninterpretedOption]) {
        let values_before = self.values;
        for option in options {
            self.add_option(option);
        }
        self.most_values_per_part = self.most_values_per_part.max(self.values - values_before);
    }

    fn add_option(&mut self, option: &UninterpretedOption) {
        let extension_names = option.name.iter().filter(|part| part.is_extension);
        self.lookups += extension_names.map(|part| 1 + part.name_part.len() / 64).sum::<usize>();

        let mut depth = option.name.len();
        self.values += depth;
        self.depth = self.depth.max(depth);

        for token in tokens(option.aggregate_value()) {
            match token.text {
                "{" | "<" => {
                    depth += 1;
                    self.values += 1;
                    self.depth = self.depth.max(depth);
                }
                "}" | ">" => depth = depth.saturating_sub(1),
                ":" | "," | "[" => self.values += 1,
                _ => {}
            }
        }
    }
}

/// The steps for trying a name in each of `scopes`. A try counts as 10 steps, and one more for every 8 bytes of the name.
fn lookup_steps(scopes: usize, full_name_bytes: usize) -> usize {
    scopes * (10 + full_name_bytes / 8)
}

/// The memory that its scope adds to each part: two copies of the name, and two of the path, which has two `i32` for
/// each level.
fn scope_bytes(scope: &str) -> usize {
    2 * scope.len() + 16 * scope_depth(scope)
}

/// The number of components in a full name. A name that is too long will be rejected, so it is not scanned.
fn scope_depth(scope: &str) -> usize {
    if scope.len() > NAME_BYTES {
        return 0;
    }
    1 + scope.bytes().filter(|byte| *byte == b'.').count()
}
