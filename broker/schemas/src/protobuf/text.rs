//! Parses source text with protox.
//!
//! A first pass counts the memory that protox will take, and respells what only protoc accepts. It keeps each token on
//! its line, so that errors name the right one.

use std::{borrow::Cow, collections::HashSet, iter::Peekable};

use prost_reflect::prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto};
use protox::file::File;

use super::{
    cost::{Cost, token_bytes},
    print::quoted,
    tokens::{Token, is_word_byte, tokens},
    visit::each_message,
    wire_format::MAX_FIELD_NUMBER,
};
use crate::limits::DEPTH;

/// Begins a name that takes the place of one that protox would reject.
const ESCAPE: &str = "X__escaped__";

/// Parses a file. An error begins with `LINE:COLUMN: ` if it has a place.
pub(super) fn parse(source: &str, cost: &mut Cost) -> Result<FileDescriptorProto, String> {
    let source = source.replace("\r\n", "\n").replace('\r', "\n");
    let mut respeller = Respeller::default();
    let respelled = respeller.run(&source, cost)?;

    // The debug form of an error is `FILE:LINE:COLUMN: REASON`.
    let parsed = File::from_source("", &respelled)
        .map_err(|error| format!("{error:?}").trim_start_matches(':').to_owned())?;

    let mut file = FileDescriptorProto::from(parsed);
    respeller.restore_names(&mut file);
    Ok(file)
}

/// What a pair of brackets encloses.
#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Enum,
    /// An `extend` block. Each of its fields copies the name of the extended message.
    Extend {
        name_bytes: usize,
    },
    OtherBlock,
    /// The options of a field, or the types of a map.
    List,
    /// Any part of an option's value.
    Value,
}

/// The first pass.
#[derive(Default)]
struct Respeller<'a> {
    /// The brackets that are open.
    scopes: Vec<Scope>,
    /// The tokens of the current statement, apart from those in options' values.
    statement: Vec<&'a str>,
    /// The reserved names that were replaced, each by `ESCAPE` and its index here.
    reserved_names: Vec<String>,
    /// The memory that protox will need for the tokens so far.
    memory: usize,
}

impl<'a> Respeller<'a> {
    /// Returns the text for protox.
    fn run(&mut self, source: &'a str, cost: &mut Cost) -> Result<String, String> {
        let mut out = String::with_capacity(source.len());
        let mut remaining = tokens(source).peekable();
        let mut read_until = 0;

        while let Some(token) = remaining.next() {
            let at_token = |reason: String| token.error(source, reason);

            // Comments become spaces.
            let gap = &source[read_until..token.position];
            out.extend(gap.bytes().map(|byte| if byte == b'\n' { '\n' } else { ' ' }));

            let spelling = if token.is_string() {
                let (bytes, end) = join_adjacent_strings(token, &mut remaining).map_err(at_token)?;
                read_until = end;
                let line_breaks = source[token.position..end].matches('\n').count();
                Cow::from(self.respell_string(&bytes) + &"\n".repeat(line_breaks))
            } else {
                read_until = token.end();
                self.respell(token.text, remaining.peek().map_or("", |next| next.text)).map_err(at_token)?
            };
            if !self.is_option_of_extension_range(token.text) {
                out.push_str(&spelling);
            }

            self.count_memory(token.text);
            self.advance(token.text).map_err(at_token)?;
            cost.count_temporary(self.memory + 8 * source.len() + 16 * out.len()).map_err(at_token)?;
        }
        Ok(out)
    }

    /// Returns one literal for the contents of a string.
    fn respell_string(&mut self, bytes: &[u8]) -> String {
        let text = String::from_utf8_lossy(bytes);
        let is_identifier =
            text.starts_with(|first: char| first.is_ascii_alphabetic()) && text.bytes().all(is_word_byte);

        match self.statement[..] {
            // protoc lets a file reserve any string.
            ["reserved", ..] if !is_identifier || text.starts_with(ESCAPE) => {
                self.reserved_names.push(text.into());
                format!("'{ESCAPE}{}'", self.reserved_names.len() - 1)
            }
            // The default of a string field must be valid UTF-8.
            ["string", .., "default", "="] | [_, "string", _, "=", .., "default", "="] => {
                quoted(text.as_bytes())
            }
            _ => quoted(bytes),
        }
    }

    /// Respells a token other than a string, given the `next` one.
    fn respell(&self, token: &'a str, next: &str) -> Result<Cow<'a, str>, String> {
        let is_in_enum = self.scopes.last() == Some(&Scope::Enum);

        let spelling: Cow<'a, str> = match (&self.statement[..], token) {
            (_, "/*") => return Err("the comment does not end".to_owned()),
            ([], "edition") if self.scopes.is_empty() => {
                return Err("editions are not supported: use the syntax proto2 or proto3".to_owned());
            }
            // The field's type has a name that begins with `map`.
            ([] | ["optional" | "required" | "repeated"], "map") if next != "<" && !is_in_enum => {
                format!("{ESCAPE}map").into()
            }
            // The values `-inf` and `-nan`.
            ([.., "=", "-"], "inf") => "1e999".into(),
            ([.., "="], "-") if next == "nan" => " ".into(),
            // A range that goes beyond the highest field number.
            (["reserved" | "extensions", ..], _)
                if !is_in_enum && is_integer_above(token, MAX_FIELD_NUMBER.into()) =>
            {
                MAX_FIELD_NUMBER.to_string().into()
            }
            // An integer that exceeds 64 bits can still be a float.
            ([.., previous], _)
                if is_integer_above(token, if *previous == "-" { 1 << 63 } else { u64::MAX }) =>
            {
                format!("{token}.0").into()
            }
            _ => token.into(),
        };
        Ok(spelling)
    }

    /// Whether a token belongs to the options of an `extensions` statement.
    ///
    /// Those are left out, because protox would copy them to each range. They only guide compilers.
    fn is_option_of_extension_range(&self, token: &str) -> bool {
        let is_in_brackets = token == "[" || matches!(self.scopes.last(), Some(Scope::List | Scope::Value));
        is_in_brackets && self.statement.first() == Some(&"extensions")
    }

    fn count_memory(&mut self, token: &str) {
        self.memory += token_bytes(token, self.scopes.len(), self.is_in_value());

        if token == "="
            && let Some(Scope::Extend { name_bytes }) = self.scopes.last().copied()
        {
            self.memory += 2 * name_bytes;
        }
    }

    /// Updates the scopes and the current statement for a token.
    fn advance(&mut self, token: &'a str) -> Result<(), String> {
        let was_in_value = self.is_in_value();
        match token {
            "{" | "[" | "<" if self.scopes.len() == DEPTH => {
                return Err(format!("it is nested more than {DEPTH} levels deep"));
            }
            "{" | "[" | "<" => {
                let scope = self.scope_opened_by(token);
                self.scopes.push(scope);
            }
            "}" | "]" | ">" => _ = self.scopes.pop(),
            _ => {}
        }

        if was_in_value {
            return Ok(());
        }
        if matches!(token, ";" | "{" | "}") && !self.is_in_value() {
            self.statement.clear();
        } else {
            self.statement.push(token);
        }
        Ok(())
    }

    fn scope_opened_by(&self, bracket: &str) -> Scope {
        if self.is_in_value() {
            return Scope::Value;
        }
        if bracket != "{" {
            return Scope::List;
        }

        match self.statement[..] {
            [.., "="] => Scope::Value,
            ["enum", ..] => Scope::Enum,
            ["extend", ..] => {
                Scope::Extend { name_bytes: self.statement.iter().map(|token| token.len()).sum() }
            }
            _ => Scope::OtherBlock,
        }
    }

    fn is_in_value(&self) -> bool {
        self.scopes.last() == Some(&Scope::Value)
    }

    /// Puts the escaped names back into the parsed file, and renames implied oneofs whose names are taken.
    fn restore_names(&self, file: &mut FileDescriptorProto) {
        for enumeration in &mut file.enum_type {
            self.restore_reserved_names(&mut enumeration.reserved_name);
        }
        restore_type_names(&mut file.extension);

        each_message(file, &mut |_, message| {
            for enumeration in &mut message.enum_type {
                self.restore_reserved_names(&mut enumeration.reserved_name);
            }
            self.restore_reserved_names(&mut message.reserved_name);
            restore_type_names(&mut message.field);
            restore_type_names(&mut message.extension);
            rename_implied_oneofs(message);
        });
    }

    fn restore_reserved_names(&self, names: &mut [String]) {
        for name in names {
            let Some(escaped) = name.strip_prefix(ESCAPE) else { continue };

            let original = escaped.parse().ok().and_then(|index: usize| self.reserved_names.get(index));
            *name = original.map_or(escaped, String::as_str).to_owned();
        }
    }
}

/// Concatenates `first` with the strings that directly follow it. Returns their contents, and the position of their end.
fn join_adjacent_strings<'a>(
    first: Token<'a>,
    remaining: &mut Peekable<impl Iterator<Item = Token<'a>>>,
) -> Result<(Vec<u8>, usize), String> {
    let mut bytes = Vec::new();
    let mut string = first;
    loop {
        bytes.extend(string.unquoted().ok_or("the string does not end, or has an invalid escape")?);
        match remaining.next_if(Token::is_string) {
            Some(next) => string = next,
            None => return Ok((bytes, string.end())),
        }
    }
}

/// Whether a token is a decimal integer above `limit`.
fn is_integer_above(token: &str, limit: u64) -> bool {
    let is_decimal =
        matches!(token.as_bytes()[0], b'1'..=b'9') && token.bytes().all(|byte| byte.is_ascii_digit());
    is_decimal && !token.parse::<u64>().is_ok_and(|number| number <= limit)
}

/// Removes the escape from the type names that begin with `map`.
fn restore_type_names(fields: &mut [FieldDescriptorProto]) {
    for name in fields.iter_mut().flat_map(|field| &mut field.type_name) {
        if let Some(original) = name.strip_prefix(ESCAPE)
            && original.starts_with("map")
        {
            *name = original.to_owned();
        }
    }
}

/// Renames the oneof `_a`, which the `optional` field `a` implies in proto3, if a field or a oneof has that name.
fn rename_implied_oneofs(message: &mut DescriptorProto) {
    let implied = message.field.iter().filter(|field| field.proto3_optional()).count();
    if implied == 0 {
        return;
    }

    // The implied oneofs follow the declared ones.
    let declared = message.oneof_decl.len().saturating_sub(implied);
    let mut taken: HashSet<String> = message.field.iter().map(|field| field.name().to_owned()).collect();
    for (index, name) in message.oneof_decl.iter_mut().flat_map(|oneof| &mut oneof.name).enumerate() {
        while !taken.insert(name.clone()) && index >= declared {
            name.insert_str(0, &format!("X{index}"));
        }
    }
}
