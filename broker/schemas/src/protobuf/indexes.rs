//! Message indexes, by which a record names its message: one position for each level of nesting.
//!
//! As in Confluent's serializers, the positions count the messages that the stored text *declares*. Those that a `map`
//! or a `group` *implies* come after them, whereas protoc puts them where their field is.
//!
//! A client that sends protoc's descriptor counts the positions in that descriptor. The text that is stored for it
//! therefore declares the entry of a map, or a placeholder for a group, wherever a later message's position depends on
//! it.

mod moves;
mod normalize;

use std::collections::{BTreeMap, HashSet};

use prost_reflect::{FileDescriptor, MessageDescriptor};

pub(super) use self::moves::Moves;
pub use self::normalize::normalized;
use super::{
    Protobuf,
    descriptor::{MESSAGE_TYPE, NESTED_TYPE},
    mapping::Field,
    messages_of,
    wire_format::GROUP,
};
use crate::varint::{put_zigzag, take_zigzag};

/// Follows a group's name in the name of its placeholder.
pub(super) const PLACEHOLDER_SUFFIX: &str = "__Position";
/// The short encoding of the indexes `[0]`, as a count of 0.
pub(super) const FIRST_MESSAGE: &[u8] = &[0];
/// protox allows 31 levels of messages, and a map in the last.
const MAX_LEVELS: usize = 32;
/// An error lists at most this many messages.
const MAX_SHOWN_MESSAGES: usize = 10;

impl Protobuf {
    /// Returns the encoded indexes of the message with this full or short name, or else of the first message.
    pub(crate) fn indexes_of(&self, name: Option<&str>) -> Result<Vec<u8>, String> {
        // Leave out an implied message whose indexes `Indexes::new` has given to another message.
        let mut messages = messages_of(&self.file);
        messages
            .retain(|message| self.indexes.messages.get(&indexes_in_path(message.path())) == Some(message));

        let found = match name {
            Some(name) => find_message(&messages, name),
            None => messages.first(),
        };
        let Some(message) = found else {
            let declared = messages.iter().filter(|message| !message.is_map_entry());
            let names: Vec<_> = declared.take(MAX_SHOWN_MESSAGES).map(MessageDescriptor::full_name).collect();
            return Err(format!(
                "the schema has no message '{:.100}'; it has: {}",
                name.unwrap_or_default(),
                names.join(", ")
            ));
        };

        Ok(encode_indexes(&indexes_in_path(message.path())))
    }

    /// Whether a declared message is beside an implied one, so that source text and protoc's descriptor may give
    /// different indexes.
    pub(crate) fn has_mixed_level(&self) -> bool {
        self.indexes.has_mixed_level
    }

    /// The message that these encoded indexes name.
    pub(super) fn message_at(&self, mut indexes: &[u8]) -> Option<MessageDescriptor> {
        self.take_message_indexes(&mut indexes)
    }

    /// Takes encoded indexes, which are a count and then the positions, and returns their message.
    pub(super) fn take_message_indexes(&self, rest: &mut &[u8]) -> Option<MessageDescriptor> {
        let count = usize::try_from(take_zigzag(rest)?).ok()?;
        let mut positions = [0; MAX_LEVELS];
        for position in positions.get_mut(..count)? {
            *position = take_zigzag(rest)?.try_into().ok()?;
        }

        // A count of 0 stands for the one position 0.
        self.indexes.messages.get(&positions[..count.max(1)]).cloned()
    }
}

pub(super) struct Indexes {
    messages: BTreeMap<Vec<i32>, MessageDescriptor>,
    has_mixed_level: bool,
}

impl Indexes {
    /// `moves` has the positions that protoc gives the messages whose indexes differ from them.
    pub(super) fn new(file: &FileDescriptor, moves: Moves) -> Self {
        let implied = implied_messages(file);
        let is_implied = |message: &MessageDescriptor| implied.contains(message.full_name());

        let mut messages: BTreeMap<_, _> =
            messages_of(file).into_iter().map(|message| (indexes_in_path(message.path()), message)).collect();
        let has_mixed_level = has_mixed_level(&messages, &implied);

        let mut moved = Vec::new();
        for (indexes, old_indexes) in moves.old_indexes {
            let message = &messages[&indexes];
            if !message.is_map_entry() {
                moved.push((message.clone(), old_indexes));
            }
        }

        // Records with protoc's positions stay readable, unless those are the indexes of a declared message.
        for (message, old_indexes) in moved {
            if messages.get(&old_indexes).is_none_or(is_implied) {
                messages.insert(old_indexes, message);
            }
        }

        Self { messages, has_mixed_level }
    }
}

/// The full names of the messages that a file's maps and groups imply.
pub(super) fn implied_messages(file: &FileDescriptor) -> HashSet<String> {
    let mut implied = HashSet::new();
    let mut add_implied_by = |field: Field, scope: Option<&MessageDescriptor>| {
        if let Some(message) = field.kind.as_message()
            && (field.wire_type == GROUP || field.map_fields().is_some())
            && message.parent_message().as_ref() == scope
            && message.parent_file() == *file
        {
            implied.insert(message.full_name().to_owned());
        }
    };

    for extension in file.extensions() {
        add_implied_by(Field::of_extension(&extension), None);
    }
    for message in messages_of(file) {
        for field in message.fields() {
            add_implied_by(Field::of(&field), Some(&message));
        }
        for extension in message.child_extensions() {
            add_implied_by(Field::of_extension(&extension), Some(&message));
        }
    }
    implied
}

/// Whether an implied and a declared message have the same parent.
fn has_mixed_level(messages: &BTreeMap<Vec<i32>, MessageDescriptor>, implied: &HashSet<String>) -> bool {
    let mut parents_of_implied = HashSet::new();
    let mut parents_of_declared = HashSet::new();
    for (indexes, message) in messages {
        let parent = &indexes[..indexes.len() - 1];
        if implied.contains(message.full_name()) {
            parents_of_implied.insert(parent);
        } else {
            parents_of_declared.insert(parent);
        }
    }

    !parents_of_implied.is_disjoint(&parents_of_declared)
}

/// The indexes of the innermost message in a descriptor's path, which alternates between field numbers and positions.
fn indexes_in_path(path: &[i32]) -> Vec<i32> {
    let (pairs, _) = path.as_chunks::<2>();

    let mut indexes = Vec::new();
    for [field_number, position] in pairs {
        let message_list = if indexes.is_empty() { MESSAGE_TYPE } else { NESTED_TYPE };
        if field_number.cast_unsigned() != message_list {
            break;
        }
        indexes.push(*position);
    }
    indexes
}

fn encode_indexes(indexes: &[i32]) -> Vec<u8> {
    if matches!(indexes, [0]) {
        return FIRST_MESSAGE.to_vec();
    }

    let mut out = Vec::new();
    put_zigzag(indexes.len() as i64, &mut out);
    for index in indexes {
        put_zigzag(i64::from(*index), &mut out);
    }
    out
}

/// Finds a message by its full name, or else by its short name.
fn find_message<'a>(messages: &'a [MessageDescriptor], name: &str) -> Option<&'a MessageDescriptor> {
    let by_full_name = messages.iter().find(|message| message.full_name() == name.trim_start_matches('.'));
    by_full_name.or_else(|| messages.iter().find(|message| message.name() == name))
}
