//! Lets commands take the stored name of an AMQP queue although it looks like an option.
//!
//! The *stored name* is that of the queue's topic. The broker may derive it from the virtual host, the AMQP name and a
//! hash, and it can begin with a hyphen: `-prod.billing-7c74d1c3a9e05b12`.
//!
//! Such an argument gets a mark in front, which hides its hyphen from the parser until it has become a value.

use std::{convert::Infallible, ffi::OsString};

use clap::{Arg, ArgMatches, Command, builder::ValueParser, error::ErrorKind};

/// No argument can contain this.
const MARK: char = '\0';
const HASH_DIGITS: usize = 16;

/// Parses the arguments with each stored name as a value. `None` if there is no such name among them.
pub fn parse(parser: fn() -> Command, arguments: &[OsString]) -> Option<Result<ArgMatches, clap::Error>> {
    let name = arguments.iter().find_map(stored_name)?;
    let mark = |argument: &OsString| match stored_name(argument) {
        Some(name) => format!("{MARK}{name}").into(),
        None => argument.clone(),
    };

    let parsed = removing_marks(parser()).try_get_matches_from(arguments.iter().map(mark));
    let has_mark = match &parsed {
        Ok(matches) => keeps_mark(matches),
        Err(error) => error.context().any(|(_, value)| value.to_string().contains(MARK)),
    };
    if !has_mark {
        return Some(parsed);
    }

    let tip = "to pass it as a name, put the options first, and then '--'";
    let message = format!("unexpected argument '{name}'\n\n  tip: {tip}\n");
    Some(Err(clap::Error::raw(ErrorKind::UnknownArgument, message)))
}

/// Whether a mark is left in the result. That happens if the name went to an argument with its own parser, such as an
/// ACL's resource.
fn keeps_mark(matches: &ArgMatches) -> bool {
    for id in matches.ids() {
        let mut raw = matches.try_get_raw(id.as_str()).into_iter().flatten().flatten();
        if !raw.any(|value| value.to_string_lossy().contains(MARK)) {
            continue;
        }

        let Ok(Some(mut values)) = matches.try_get_many::<String>(id.as_str()) else { return true };
        if values.any(|value| value.contains(MARK)) {
            return true;
        }
    }
    matches.subcommand().is_some_and(|(_, matches)| keeps_mark(matches))
}

/// Returns the argument if it begins with a hyphen and has a stored name's hash. The hash may be followed by a
/// partition, or by a suffix such as `.dead`.
fn stored_name(argument: &OsString) -> Option<&str> {
    let name = argument.to_str()?;
    let mut words = name.strip_prefix('-')?.split(['-', '.', ':', ',']).skip(1);

    let has_hash =
        words.any(|word| word.len() == HASH_DIGITS && word.bytes().all(|byte| byte.is_ascii_hexdigit()));
    (has_hash && !name.contains('=')).then_some(name)
}

/// Gives each argument that takes any text a parser that strips the mark.
fn removing_marks(command: Command) -> Command {
    let unmarked = |value: &str| Ok::<_, Infallible>(value.strip_prefix(MARK).unwrap_or(value).to_owned());
    command
        .mut_args(|arg| if takes_any_text(&arg) { arg.value_parser(unmarked) } else { arg })
        .mut_subcommands(removing_marks)
}

/// Whether the argument has clap's default parser for strings. Parsers can be compared only by their debug output.
fn takes_any_text(arg: &Arg) -> bool {
    format!("{:?}", arg.get_value_parser()) == format!("{:?}", ValueParser::string())
}
