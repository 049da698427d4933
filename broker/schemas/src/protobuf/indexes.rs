//! A record names its message by a position on each level. As in Confluent's serializers, the positions count the messages that the
//! stored text declares. Those that a `map` or a `group` implies come after them, whereas protoc puts them where their field is.
//!
//! A client that sends protoc's descriptor counts in that. Its text therefore declares the entry of a map, or a placeholder for a
//! group, wherever a later message's position depends on it.

use std::collections::{BTreeMap, HashSet};

use alluvium_formats::records::json::encode_base64;
use prost_reflect::{
    FileDescriptor, MessageDescriptor,
    prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, field_descriptor_proto::Type},
};

use super::{
    Protobuf, ROOT,
    cost::Cost,
    descriptor::{self, MESSAGE_TYPE, NESTED_TYPE},
    mapping::Field,
    messages_of,
    payload::GROUP,
    tokens::{Token, tokens},
};
use crate::{
    limits::{DEPTH, SCHEMA_BYTES},
    varint::{put_zigzag, take_zigzag},
};

/// Follows a group's name in the name of its placeholder.
pub(super) const PLACEHOLDER: &str = "__Position";
/// protox allows 31 levels of messages, and a map in the last.
const LEVELS: usize = 32;

/// The positions that protoc gives each message, by its indexes, where the two differ.
#[derive(Default)]
pub(super) struct Moves(BTreeMap<Vec<i32>, Vec<i32>>);

impl Moves {
    /// Puts the messages of parsed source text into the order of their indexes.
    pub(super) fn arrange(file: &mut FileDescriptorProto) -> Self {
        let mut moves = Self::default();
        moves.arrange_level(&mut file.message_type, [&file.extension, &[]], &[], &[]);
        moves
    }

    fn arrange_level(
        &mut self,
        all: &mut Vec<DescriptorProto>,
        fields: [&[FieldDescriptorProto]; 2],
        new: &[i32],
        old: &[i32],
    ) {
        // Before linking, a field that names its type has no kind yet.
        let implying =
            fields.into_iter().flatten().filter(|it| matches!(it.r#type(), Type::Group | Type::Message));
        let implied: HashSet<&str> = implying.map(|field| field.type_name()).collect();
        let mut placeholders = BTreeMap::new();
        let mut order = Vec::with_capacity(all.len());
        for (message, at) in all.drain(..).zip(0..) {
            match message.name().strip_suffix(PLACEHOLDER).and_then(|it| implied.get(it)) {
                Some(group) if message.field.is_empty() => _ = placeholders.insert(*group, at),
                _ => order.push((message, at)),
            }
        }
        order.sort_by_cached_key(|(it, at)| {
            placeholders.get(it.name()).map_or((implied.contains(it.name()), *at), |at| (false, *at))
        });
        for ((mut message, at), index) in order.into_iter().zip(0..) {
            let new = [new, &[index]].concat();
            let old = [old, &[at]].concat();
            self.arrange_level(&mut message.nested_type, [&message.field, &message.extension], &new, &old);
            self.0.extend((new != old).then_some((new, old)));
            all.push(message);
        }
    }

    /// Where a path of the arranged descriptor was in the parsed one.
    pub(super) fn source_path(&self, path: &[i32]) -> Vec<i32> {
        let mut path = path.to_vec();
        let old = self.0.get(&positions(&path)).into_iter().flatten();
        for (position, old) in path.iter_mut().skip(1).step_by(2).zip(old) {
            *position = *old;
        }
        path
    }
}

/// The indexes of the innermost message in a path, which alternates between a field number of the descriptor and a position.
fn positions(path: &[i32]) -> Vec<i32> {
    let lists = [MESSAGE_TYPE].into_iter().chain(std::iter::repeat(NESTED_TYPE));
    let levels = path.as_chunks().0.iter().zip(lists);
    levels
        .map_while(|([number, position], list)| (number.cast_unsigned() == list).then_some(*position))
        .collect()
}

/// The full names of the messages that a file's maps and groups imply.
pub(super) fn implied_messages(file: &FileDescriptor) -> HashSet<String> {
    let mut implied = HashSet::new();
    let mut add = |field: Field, owner: Option<&MessageDescriptor>| {
        if let Some(message) = field.kind.as_message()
            && (field.wire_type == GROUP || field.map().is_some())
            && message.parent_message().as_ref() == owner
            && message.parent_file() == *file
        {
            implied.insert(message.full_name().to_owned());
        }
    };
    for extension in file.extensions() {
        add(Field::of_extension(&extension), None);
    }
    for message in messages_of(file) {
        for field in message.fields() {
            add(Field::of(&field), Some(&message));
        }
        for extension in message.child_extensions() {
            add(Field::of_extension(&extension), Some(&message));
        }
    }
    implied
}

pub(super) struct Indexes {
    messages: BTreeMap<Vec<i32>, MessageDescriptor>,
    has_mixed_level: bool,
}

impl Indexes {
    pub(super) fn new(file: &FileDescriptor, Moves(moves): Moves) -> Self {
        let implied = implied_messages(file);
        let is_implied = |it: &MessageDescriptor| implied.contains(it.full_name());
        let mut messages: BTreeMap<_, _> =
            messages_of(file).into_iter().map(|message| (positions(message.path()), message)).collect();
        let [with_implied, with_declared] = [true, false].map(|wanted| {
            let all = messages.iter().filter(|it| is_implied(it.1) == wanted);
            all.map(|(indexes, _)| &indexes[..indexes.len() - 1]).collect::<HashSet<_>>()
        });
        let has_mixed_level = !with_implied.is_disjoint(&with_declared);
        let moved = moves.into_iter().map(|(new, old)| (messages[&new].clone(), old));
        let moved: Vec<_> = moved.filter(|(message, _)| !message.is_map_entry()).collect();
        // Records with protoc's positions stay readable wherever Confluent's reading finds no message.
        for (message, old) in moved {
            if messages.get(&old).is_none_or(is_implied) {
                messages.insert(old, message);
            }
        }
        Self { messages, has_mixed_level }
    }
}

impl Protobuf {
    /// Reads the message indexes: their count, then a position for each level. A count of 0 means the first message.
    pub(super) fn select(&self, indexes: &mut &[u8]) -> Option<MessageDescriptor> {
        let count = usize::try_from(take_zigzag(indexes)?).ok()?;
        let mut positions = [0; LEVELS];
        for position in positions.get_mut(..count)? {
            *position = take_zigzag(indexes)?.try_into().ok()?;
        }
        self.indexes.messages.get(&positions[..count.max(1)]).cloned()
    }

    pub(crate) fn indexes_of(&self, name: Option<&str>) -> Result<Vec<u8>, String> {
        let mut all = messages_of(&self.file);
        all.retain(|it| self.indexes.messages.get(&positions(it.path())) == Some(it));
        let named = |name: &str| {
            all.iter()
                .find(|it| it.full_name() == name.trim_start_matches('.'))
                .or(all.iter().find(|it| it.name() == name))
        };
        let message = name.map_or(all.first(), named).ok_or_else(|| {
            let names: Vec<_> = all
                .iter()
                .filter(|message| !message.is_map_entry())
                .take(10)
                .map(MessageDescriptor::full_name)
                .collect();
            format!(
                "the schema has no message '{:.100}'; it has: {}",
                name.unwrap_or_default(),
                names.join(", ")
            )
        })?;
        let mut out = Vec::new();
        match &positions(message.path())[..] {
            [0] => out.push(0),
            all => {
                put_zigzag((all.len() as i32).into(), &mut out);
                for index in all {
                    put_zigzag((*index).into(), &mut out);
                }
            }
        }
        Ok(out)
    }

    /// Whether a declared message stands beside an implied one, so that the indexes depend on the schema's spelling.
    pub(crate) fn has_mixed_level(&self) -> bool {
        self.indexes.has_mixed_level
    }
}

/// A Protobuf schema as `normalize=true` asks for it, or `None` if it stays as it is. Java's serializer then skips the entries
/// of maps when it counts, so they move behind the other messages. Clients that send protoc's descriptor, which has its file's
/// name, count them regardless.
pub fn normalized(text: &str) -> Option<String> {
    if text.len() > SCHEMA_BYTES {
        return None;
    }
    let Some(bytes) = descriptor::bytes_of(text) else { return text_with_entries_last(text) };
    let mut cost = Cost::default();
    let file = descriptor::decode(&bytes, &mut cost).ok().filter(|it| it.name() == ROOT)?;
    Some(encode_base64(&descriptor::with_entries_last(&file, &bytes)))
}

fn text_with_entries_last(text: &str) -> Option<String> {
    #[derive(Default)]
    struct Block {
        /// Where its statement begins in the output.
        start: usize,
        is_entry: bool,
        entries: String,
    }
    let mut out = String::new();
    let mut open = Vec::<Block>::new();
    let mut recent = [Token::default(); 4];
    let mut statement = 0;
    for token in tokens(text) {
        if token.text == "}" {
            out.push_str(&open.last()?.entries);
        }
        out.push_str(&text[recent[3].end()..token.end()]);
        recent = [recent[1], recent[2], recent[3], token];
        match recent.map(|it| it.text) {
            [.., "{"] if open.len() == DEPTH => return None,
            [.., "{"] => open.push(Block { start: statement, ..Block::default() }),
            ["option", "map_entry", "=", "true"] => open.last_mut()?.is_entry = true,
            [.., "}"] => {
                if let Block { is_entry: true, start, .. } = open.pop()? {
                    open.last_mut()?.entries.push_str(out.drain(start..).as_str());
                }
            }
            _ => {}
        }
        if matches!(token.text, "{" | "}" | ";") {
            statement = out.len();
        }
    }
    open.is_empty().then(|| out + &text[recent[3].end()..])
}
