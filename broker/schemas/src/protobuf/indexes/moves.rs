//! Sorts the messages of parsed source text from protoc's order into the order of their indexes.
//!
//! A record names its message by *indexes*, one position for each level of nesting. protoc puts a message that a `map`
//! or a `group` *implies* where its field is, but the indexes count it after the declared messages. An empty
//! *placeholder* message, named after a group, keeps that group at the placeholder's position.
//!
//! For example, protoc lists the messages within `M { map<int32, int32> a = 1; message B {} }` as `AEntry`, `B`. Sorted,
//! they are `B`, `AEntry`. If `M` is the first message, `B` has the indexes `[0, 0]` and the old indexes `[0, 1]`.

use std::collections::{BTreeMap, HashSet};

use prost_reflect::prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorProto, field_descriptor_proto::Type,
};

use super::{PLACEHOLDER_SUFFIX, indexes_in_path};

/// The messages that sorting has moved.
#[derive(Default)]
pub(in crate::protobuf) struct Moves {
    /// The positions that protoc gives each moved message, by its indexes.
    pub(super) old_indexes: BTreeMap<Vec<i32>, Vec<i32>>,
}

impl Moves {
    pub(in crate::protobuf) fn sort_messages(file: &mut FileDescriptorProto) -> Self {
        let mut moves = Self::default();
        moves.sort_level(&mut file.message_type, &implied_names(&[], &file.extension), &[], &[]);
        moves
    }

    /// Translates a path in the sorted descriptor to the same place in the parsed one. A path alternates between field
    /// numbers and positions.
    pub(in crate::protobuf) fn source_path(&self, path: &[i32]) -> Vec<i32> {
        let mut source_path = path.to_vec();
        if let Some(old_indexes) = self.old_indexes.get(&indexes_in_path(path)) {
            let positions = source_path.iter_mut().skip(1).step_by(2);
            for (position, old_position) in positions.zip(old_indexes) {
                *position = *old_position;
            }
        }
        source_path
    }

    /// Sorts the messages that have the same parent, and those within them.
    fn sort_level(
        &mut self,
        messages: &mut Vec<DescriptorProto>,
        implied: &HashSet<&str>,
        parent_indexes: &[i32],
        old_parent_indexes: &[i32],
    ) {
        // Remove each placeholder, and note its position for the group that it stands for.
        let mut placeholder_positions = BTreeMap::new();
        let mut sorted = Vec::with_capacity(messages.len());
        for (message, old_position) in messages.drain(..).zip(0_i32..) {
            let group = message.name().strip_suffix(PLACEHOLDER_SUFFIX).and_then(|name| implied.get(name));
            match group {
                Some(group) if message.field.is_empty() => {
                    _ = placeholder_positions.insert(*group, old_position)
                }
                _ => sorted.push((message, old_position)),
            }
        }

        // An implied message goes behind the declared ones, unless it has a placeholder.
        sorted.sort_by_cached_key(|(message, old_position)| {
            let placeholder_position = placeholder_positions.get(message.name());
            let goes_last = placeholder_position.is_none() && implied.contains(message.name());
            (goes_last, *placeholder_position.unwrap_or(old_position))
        });

        for ((mut message, old_position), position) in sorted.into_iter().zip(0_i32..) {
            let indexes = [parent_indexes, &[position]].concat();
            let old_indexes = [old_parent_indexes, &[old_position]].concat();
            self.sort_level(
                &mut message.nested_type,
                &implied_names(&message.field, &message.extension),
                &indexes,
                &old_indexes,
            );

            if indexes != old_indexes {
                self.old_indexes.insert(indexes, old_indexes);
            }
            messages.push(message);
        }
    }
}

/// The names of the messages that the maps and groups among these fields imply.
fn implied_names<'a>(
    fields: &'a [FieldDescriptorProto],
    extensions: &'a [FieldDescriptorProto],
) -> HashSet<&'a str> {
    // Before linking, only maps and groups have these types. A field that names its type has none yet.
    let implying =
        fields.iter().chain(extensions).filter(|field| matches!(field.r#type(), Type::Group | Type::Message));
    implying.map(|field| field.type_name()).collect()
}
