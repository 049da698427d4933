//! Files of settings as people have them: TOML, or Kafka's `server.properties`; in UTF-8 or UTF-16, with or without a byte-order mark.
//!
//! | in a `server.properties` | here |
//! | --- | --- |
//! | a name of [`SETTINGS`](super::SETTINGS) | set |
//! | another name of Kafka's | ignored, with a warning |
//! | a setting that Kafka would enforce and this server would not (policies, Java classes) | refused |
//! | the quorum of controllers, `controller.quorum.*` | ignored, with a warning that names peer.seeds |
//! | a listener of `controller.listener.names` | left out: there is no controller process |
//! | a name that is nearly one of ours | refused: it is misspelt |

use std::{collections::BTreeMap, path::Path};

use alluvium_formats::text_input::decode_text;

use super::{ConfigError, Origin, SETTINGS, canonical, of_listener, suggestion};

/// Names of the settings of Kafka's brokers in version 4.3.1, one a line.
const KAFKAS: &str = include_str!("kafka-settings.txt");

/// The contents of a file.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// Names and values in their order.
    pub(super) values: Vec<(String, String)>,
    /// What is ignored, and why.
    pub(super) warnings: Vec<String>,
    /// Settings that this server cannot honour.
    pub(super) errors: Vec<ConfigError>,
    /// The same, which matter only where clients show who they are.
    pub(super) errors_if_guarded: Vec<ConfigError>,
}

/// Reads a file of settings.
///
/// # Errors
/// It cannot be read, or is neither TOML nor properties.
pub(super) fn read(path: &Path, environment: &BTreeMap<String, String>) -> Result<Contents, ConfigError> {
    let fail = |reason: String| ConfigError::File { path: path.to_owned(), reason };
    let bytes = std::fs::read(path).map_err(|error| fail(error.to_string()))?;
    let text = decode_text(&bytes).map_err(fail)?;
    // Java ends lines at a carriage return, too
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    if path.extension().is_some_and(|extension| extension == "properties") || is_properties(&text) {
        return Ok(from_kafka(path, properties(&text)));
    }
    let values = super::parse_file(path, &text, environment)?;
    Ok(Contents { values, ..Contents::default() })
}

/// The text of a file that may have settings of clients; empty where it is Kafka's `server.properties`, which has none.
///
/// # Errors
/// It is no text.
pub fn client_text(bytes: &[u8]) -> Result<String, String> {
    let text = decode_text(bytes)?;
    Ok(if is_properties(&text) { String::new() } else { text })
}

/// What is wrong with a TOML file, and where. The line is quoted unless the file may have a secret.
pub fn toml_error(text: &str, error: &toml::de::Error) -> String {
    const CAUSES: [(&str, &str); 10] = [
        ("duplicate", "this name is set twice"),
        ("cannot extend", "this name begins with that of another setting: put both names in quotes"),
        ("escape", "a backslash begins an escape: write it twice, or use single quotes"),
        ("unicode", "a backslash begins an escape: write it twice, or use single quotes"),
        ("must be quoted", "a value other than a number, true or false needs quotes"),
        ("string", "a quote is not closed"),
        ("table", "a table's name needs [ and ], an inline table { and }"),
        ("array", "a list needs commas and a closing ]"),
        ("overflow", "the number is too large"),
        ("key", "a line has the form name = \"value\""),
    ];
    let cause = CAUSES.iter().find(|(words, _)| error.message().contains(words)).unwrap_or(&CAUSES[4]).1;
    let before = &text[..text.floor_char_boundary(error.span().map_or(0, |span| span.start))];
    let (line, start) = (1 + before.matches('\n').count(), before.rfind('\n').map_or(0, |at| at + 1));
    let place =
        format!("line {line}, column {} is not valid TOML: {cause}", 1 + before[start..].chars().count());
    match text[start..].lines().next() {
        Some(quoted) if !["password", "token", "jaas"].iter().any(|word| text.contains(word)) => {
            format!("{place}\n{quoted:.200}")
        }
        _ => place,
    }
}

/// Whether a file is not TOML but a properties file: each line a bare name, a sign and a bare value.
fn is_properties(text: &str) -> bool {
    text.parse::<toml::Table>().is_err()
        && text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', '!'])).all(
            |line| {
                let (name, value) = line.split_once('=').unwrap_or((line, ""));
                !name.starts_with(['[', '"', '\'']) && !value.trim().starts_with(['"', '\'', '[', '{'])
            },
        )
}

/// The pairs of a properties file, by the rules of `java.util.Properties`; if a name repeats, its last value counts.
fn properties(text: &str) -> BTreeMap<String, String> {
    let mut pairs = BTreeMap::new();
    let mut lines = text.lines().map(str::trim_start);
    while let Some(first) = lines.next() {
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }
        let mut line = first.to_owned();
        // An odd number of backslashes at the end: the line goes on.
        while (line.len() - line.trim_end_matches('\\').len()) % 2 == 1 {
            line.pop();
            line.push_str(lines.next().unwrap_or_default());
        }
        let mut escaped = false;
        let end = line.find(|c: char| {
            let ends = !escaped && (matches!(c, '=' | ':') || c.is_whitespace());
            escaped = !escaped && c == '\\';
            ends
        });
        let (name, rest) = line.split_at(end.unwrap_or(line.len()));
        let rest = rest.trim_start();
        let value = rest.strip_prefix(['=', ':']).unwrap_or(rest).trim();
        pairs.insert(unescape(name), unescape(value));
    }
    pairs
}

fn unescape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        let escaped = if c == '\\' { chars.next() } else { None };
        match escaped {
            None => out.push(c),
            Some('t') => out.push('\t'),
            Some('n') => out.push('\n'),
            Some('r') => out.push('\r'),
            Some('f') => out.push('\u{c}'),
            Some('u') => {
                let digits: String = chars.by_ref().take(4).collect();
                let code = u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32);
                out.push(code.unwrap_or(char::REPLACEMENT_CHARACTER));
            }
            Some(other) => out.push(other),
        }
    }
    out
}

/// Settings that Kafka enforces and this server would not: (name, whether the value asks for it, what is missing).
type Enforced = (&'static str, fn(&str) -> bool, &'static str);
const ENFORCED: [Enforced; 5] = [
    (
        "process.roles",
        |roles| !roles.split(',').any(|role| role.trim() == "broker"),
        "this program is a broker",
    ),
    ("create.topic.policy.class.name", is_set, "there are no policies: topics would be created without it"),
    ("alter.config.policy.class.name", is_set, "there are no policies: settings would be altered without it"),
    ("client.quota.callback.class", is_set, "quotas are set by user, client id and address, not by a class"),
    (
        "remote.log.storage.system.enable",
        |value| value.eq_ignore_ascii_case("true"),
        "there is no tiered storage",
    ),
];

/// Settings that name a Java class which decides who a client is.
const IDENTIFYING: [&str; 4] = [
    "principal.builder.class",
    "sasl.server.callback.handler.class",
    "jwt.validator.class",
    "ssl.engine.factory.class",
];

fn is_set(value: &str) -> bool {
    !value.is_empty()
}

/// Translates the pairs of a `server.properties` into settings of this server.
fn from_kafka(path: &Path, mut pairs: BTreeMap<String, String>) -> Contents {
    let mut contents = Contents::default();
    let origin = || Origin::File(path.to_owned());
    let controllers = pairs.get("controller.listener.names").cloned().unwrap_or_default();
    for listeners in ["listeners", "advertised.listeners"] {
        if let Some(value) = pairs.get_mut(listeners) {
            let is_clients = |listener: &&str| {
                let name = listener.split("://").next().unwrap_or_default().trim();
                !controllers.split(',').any(|other| other.trim().eq_ignore_ascii_case(name))
            };
            *value = value.split(',').filter(is_clients).collect::<Vec<_>>().join(",");
        }
    }
    for (name, value) in pairs {
        if IDENTIFYING.iter().any(|end| name.ends_with(end))
            && is_set(&value)
            && !value.starts_with("org.apache.kafka.")
        {
            let (name, value, reason) =
                (name.clone(), value.clone(), "clients would get in without this class".to_owned());
            contents.errors_if_guarded.push(ConfigError::Invalid { origin: origin(), name, value, reason });
        }
        let refusal = ENFORCED.iter().find(|(enforced, asks, _)| *enforced == name && asks(&value));
        if let Some((_, _, reason)) = refusal {
            let reason = (*reason).to_owned();
            contents.errors.push(ConfigError::Invalid { origin: origin(), name, value, reason });
        } else if name == "queued.max.request.bytes" && value == "-1" {
            contents
                .warnings
                .push(format!("{}: {name} = -1 is ignored: there is always a bound", path.display()));
        } else if name.starts_with("controller.quorum.") {
            contents.warnings.push(format!(
                "{}: {name} is ignored: nodes of a cluster find each other by peer.seeds (--seeds)",
                path.display()
            ));
        } else if SETTINGS.iter().any(|setting| setting.name == canonical(&name))
            || of_listener(&name).is_some()
        {
            if value.contains(" #") || value.contains("\t#") {
                contents.warnings.push(format!(
                    "{}: the value of {name} includes its '#' and what follows, as in Kafka; a comment needs a line of its own",
                    path.display()
                ));
            }
            contents.values.push((name, value));
        } else if !KAFKAS.lines().any(|kafkas| kafkas == name)
            && let Some(suggestion) = suggestion(&name)
        {
            let suggestion = Some(suggestion);
            contents.errors.push(ConfigError::Unknown { origin: origin(), name, suggestion });
        } else {
            contents.warnings.push(format!("{}: {name} is ignored: it means nothing here", path.display()));
        }
    }
    contents
}
