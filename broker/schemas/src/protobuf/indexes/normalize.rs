//! Normalizes a schema for a request with `normalize=true`.
//!
//! A record names its message by position. With that setting, Java's serializer does not count the `map_entry` messages
//! that maps imply. Those entries therefore move behind the other messages.

use alluvium_formats::records::json::encode_base64;

use crate::{
    limits::{DEPTH, SCHEMA_BYTES},
    protobuf::{
        ROOT_FILE,
        cost::Cost,
        descriptor,
        tokens::{Token, tokens},
    },
};

/// Returns a Protobuf schema as `normalize=true` asks for it, or `None` if it stays as it is.
pub fn normalized(text: &str) -> Option<String> {
    if text.len() > SCHEMA_BYTES {
        return None;
    }
    let Some(bytes) = descriptor::from_base64(text) else { return text_with_map_entries_last(text) };

    // `cost` must outlive the decoded file, because it holds the lock that keeps large operations from running at once.
    let mut cost = Cost::default();
    let file = descriptor::decode(&bytes, &mut cost).ok()?;

    // A descriptor with a real file name comes from protoc, and a client that sends one counts the entries in any case.
    if file.name() != ROOT_FILE {
        return None;
    }
    Some(encode_base64(&descriptor::with_map_entries_last(&file, &bytes)))
}

/// A statement whose braces are open.
#[derive(Default)]
struct Block {
    /// Where the statement begins in the output.
    start: usize,
    is_map_entry: bool,
    /// The text of the map entries within it, which is written before its closing brace.
    deferred_entries: String,
}

/// Moves the declared entries of maps in source text. Returns `None` if its braces are unbalanced or too deep.
fn text_with_map_entries_last(text: &str) -> Option<String> {
    let mut out = String::new();
    let mut open_blocks = Vec::<Block>::new();
    let mut recent_tokens = [Token::default(); 4];
    let mut copied_until = 0;
    let mut statement_start = 0;

    for token in tokens(text) {
        if token.text == "}" {
            out.push_str(&open_blocks.last()?.deferred_entries);
        }
        out.push_str(&text[copied_until..token.end()]);
        copied_until = token.end();

        recent_tokens = [recent_tokens[1], recent_tokens[2], recent_tokens[3], token];
        match recent_tokens.map(|recent| recent.text) {
            [.., "{"] if open_blocks.len() == DEPTH => return None,
            [.., "{"] => open_blocks.push(Block { start: statement_start, ..Block::default() }),
            ["option", "map_entry", "=", "true"] => open_blocks.last_mut()?.is_map_entry = true,
            [.., "}"] => {
                let block = open_blocks.pop()?;
                if block.is_map_entry {
                    open_blocks.last_mut()?.deferred_entries.push_str(&out[block.start..]);
                    out.truncate(block.start);
                }
            }
            _ => {}
        }

        if matches!(token.text, "{" | "}" | ";") {
            statement_start = out.len();
        }
    }

    if !open_blocks.is_empty() {
        return None;
    }
    out.push_str(&text[copied_until..]);
    Some(out)
}
