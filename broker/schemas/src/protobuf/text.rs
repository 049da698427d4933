//! Parses source text with protox. A first pass counts the memory that this will take, and respells what only protoc accepts.
//! It keeps each token on its line, so that errors name the right one.

use std::{borrow::Cow, collections::HashSet};

use prost_reflect::prost_types::{DescriptorProto, FileDescriptorProto};
use protox::file::File;

use super::{
    adapt::each_message,
    cost::{Cost, token_bytes},
    mapping::MAX_NUMBER,
    print::quoted,
    tokens::{Token, is_word, tokens},
};
use crate::limits::DEPTH;

/// Begins a name that stands in for one that protox would reject.
const ESCAPE: &str = "X__escaped__";

#[derive(Clone, Copy, PartialEq)]
enum Scope {
    Enum,
    /// With the length of the extended message's name, which each field copies.
    Extend(usize),
    OtherBlock,
    /// The options of a field, or the types of a map.
    List,
    /// Any bracket of an option's value.
    Value,
}

#[derive(Default)]
struct Pass<'a> {
    scopes: Vec<Scope>,
    /// The tokens of the current statement, apart from those in options' values.
    statement: Vec<&'a str>,
    reserved_names: Vec<String>,
    memory: usize,
}

/// An error begins with `LINE:COLUMN: ` if it has a place.
pub(super) fn parse(source: &str, cost: &mut Cost) -> Result<FileDescriptorProto, String> {
    let source = source.replace("\r\n", "\n").replace('\r', "\n");
    let mut pass = Pass::default();
    let respelled = pass.run(&source, cost)?;
    // The debug form is `FILE:LINE:COLUMN: REASON`.
    let parsed =
        File::from_source("", &respelled).map_err(|it| format!("{it:?}").trim_start_matches(':').to_owned());
    let mut file = FileDescriptorProto::from(parsed?);
    pass.restore(&mut file);
    Ok(file)
}

impl<'a> Pass<'a> {
    fn run(&mut self, source: &'a str, cost: &mut Cost) -> Result<String, String> {
        let mut out = String::with_capacity(source.len());
        let mut all = tokens(source).peekable();
        let mut end = 0;
        while let Some(token) = all.next() {
            out.extend(source[end..token.position].bytes().map(|it| if it == b'\n' { '\n' } else { ' ' }));
            end = token.end();
            let place = |reason: String| token.error(source, reason);
            let spelling = if token.is_string() {
                let adjacent =
                    std::iter::from_fn(|| all.next_if(Token::is_string)).inspect(|next| end = next.end());
                let string = self.string([token].into_iter().chain(adjacent)).map_err(place)?;
                Cow::from(string + &"\n".repeat(source[token.position..end].matches('\n').count()))
            } else {
                self.respell(token.text, all.peek().map_or("", |next| next.text)).map_err(place)?
            };
            // protox copies the options of `extensions` to each range. They only guide compilers.
            let is_in_brackets =
                token.text == "[" || matches!(self.scopes.last(), Some(Scope::List | Scope::Value));
            if !(is_in_brackets && self.statement.first() == Some(&"extensions")) {
                out.push_str(&spelling);
            }
            self.advance(token.text).map_err(place)?;
            cost.borrow(self.memory + 8 * source.len() + 16 * out.len()).map_err(place)?;
        }
        Ok(out)
    }

    fn string(&mut self, parts: impl Iterator<Item = Token<'a>>) -> Result<String, String> {
        let mut bytes = Vec::new();
        for part in parts {
            bytes.extend(part.unquoted().ok_or("the string does not end, or has an invalid escape")?);
        }
        let text = String::from_utf8_lossy(&bytes);
        let is_plain = text.starts_with(|it: char| it.is_ascii_alphabetic()) && text.bytes().all(is_word);
        Ok(match self.statement[..] {
            ["reserved", ..] if !is_plain || text.starts_with(ESCAPE) => {
                self.reserved_names.push(text.into());
                format!("'{ESCAPE}{}'", self.reserved_names.len() - 1)
            }
            ["string", .., "default", "="] | [_, "string", _, "=", .., "default", "="] => {
                quoted(text.as_bytes())
            }
            _ => quoted(&bytes),
        })
    }

    fn respell(&self, token: &'a str, next: &str) -> Result<Cow<'a, str>, String> {
        let is_above = |limit: u64| {
            matches!(token.as_bytes()[0], b'1'..=b'9')
                && token.bytes().all(|it| it.is_ascii_digit())
                && !token.parse::<u64>().is_ok_and(|it| it <= limit)
        };
        let is_in_enum = self.scopes.last() == Some(&Scope::Enum);
        Ok(match (&self.statement[..], token) {
            (_, "/*") => return Err("the comment does not end".to_owned()),
            ([], "edition") if self.scopes.is_empty() => {
                return Err("editions are not supported: use the syntax proto2 or proto3".to_owned());
            }
            ([] | ["optional" | "required" | "repeated"], "map") if next != "<" && !is_in_enum => {
                format!("{ESCAPE}map").into()
            }
            ([.., "=", "-"], "inf") => "1e999".into(),
            ([.., "="], "-") if next == "nan" => " ".into(),
            (["reserved" | "extensions", ..], _) if !is_in_enum && is_above(MAX_NUMBER.into()) => {
                MAX_NUMBER.to_string().into()
            }
            ([.., last], _) if is_above(if *last == "-" { 1 << 63 } else { u64::MAX }) => {
                format!("{token}.0").into()
            }
            _ => token.into(),
        })
    }

    fn advance(&mut self, token: &'a str) -> Result<(), String> {
        let scope = self.scopes.last().copied();
        let is_in_value = scope == Some(Scope::Value);
        self.memory += token_bytes(token, self.scopes.len(), is_in_value);
        if let (Some(Scope::Extend(name)), "=") = (scope, token) {
            self.memory += 2 * name;
        }
        match token {
            "{" | "[" | "<" if self.scopes.len() == DEPTH => {
                return Err(format!("it is nested more than {DEPTH} levels deep"));
            }
            "{" | "[" | "<" => self.scopes.push(match self.statement[..] {
                _ if is_in_value => Scope::Value,
                _ if token != "{" => Scope::List,
                [.., "="] => Scope::Value,
                ["enum", ..] => Scope::Enum,
                ["extend", ..] => Scope::Extend(self.statement.iter().map(|it| it.len()).sum()),
                _ => Scope::OtherBlock,
            }),
            "}" | "]" | ">" => _ = self.scopes.pop(),
            _ => {}
        }
        match token {
            _ if is_in_value => {}
            ";" | "{" | "}" if self.scopes.last() != Some(&Scope::Value) => self.statement.clear(),
            _ => self.statement.push(token),
        }
        Ok(())
    }

    /// Puts the escaped names back.
    fn restore(&self, file: &mut FileDescriptorProto) {
        let restore = |name: &mut String| {
            if let Some(rest) = name.strip_prefix(ESCAPE) {
                let reserved = rest.parse().ok().and_then(|it: usize| self.reserved_names.get(it));
                *name = reserved.map_or(rest, String::as_str).to_owned();
            }
        };
        let is_map = |name: &&mut String| name.strip_prefix(ESCAPE).is_some_and(|it| it.starts_with("map"));
        for name in file.enum_type.iter_mut().flat_map(|enumeration| &mut enumeration.reserved_name) {
            restore(name);
        }
        for name in file.extension.iter_mut().flat_map(|field| &mut field.type_name).filter(is_map) {
            restore(name);
        }
        each_message(file, &mut |_, message| {
            let of_enums =
                message.enum_type.iter_mut().flat_map(|enumeration| &mut enumeration.reserved_name);
            for name in of_enums.chain(&mut message.reserved_name) {
                restore(name);
            }
            let fields = message.field.iter_mut().chain(&mut message.extension);
            for name in fields.flat_map(|field| &mut field.type_name).filter(is_map) {
                restore(name);
            }
            rename_implied_oneofs(message);
        });
    }
}

/// The `optional` field `a` of proto3 implies a oneof `_a`, which must give way to a field or oneof of that name.
fn rename_implied_oneofs(message: &mut DescriptorProto) {
    let implied = message.field.iter().filter(|it| it.proto3_optional()).count();
    if implied == 0 {
        return;
    }
    let declared = message.oneof_decl.len().saturating_sub(implied);
    let mut taken: HashSet<String> = message.field.iter().map(|field| field.name().to_owned()).collect();
    for (at, name) in message.oneof_decl.iter_mut().flat_map(|it| &mut it.name).enumerate() {
        while !taken.insert(name.clone()) && at >= declared {
            name.insert_str(0, &format!("X{at}"));
        }
    }
}
