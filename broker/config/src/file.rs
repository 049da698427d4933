//! Reads configuration files: TOML or Kafka's `server.properties`, in UTF-8, or in UTF-16 with a byte-order mark.
//!
//! | entry in `server.properties` | handling |
//! | --- | --- |
//! | a setting in `SETTINGS` | applied |
//! | any other Kafka setting | ignored, with a warning |
//! | a setting that Kafka would enforce but this server cannot (policies, Java classes) | rejected |
//! | `controller.quorum.*` | ignored, with a warning that points to `peer.seeds` |
//! | a listener named in `controller.listener.names` | skipped: there is no controller process |
//! | `remote.log.storage.system.enable=true` | rejected without `remote.log.storage.url` |
//! | an invalid or misspelt setting that tunes tiered storage | ignored, with a warning |
//! | a name close to a supported one | rejected as a misspelling |

use std::{collections::BTreeMap, path::Path};

use alluvium_formats::{setting_units, text_input::decode_text};

use super::{
    ConfigError, Origin, SETTINGS, bucket,
    names::{canonical, find, suggestion},
    security::parse_listener_override,
    toml_file::parse_file,
    validation::check,
};

/// The names of all broker settings in Kafka 4.3.1, one per line.
const KAFKA_SETTING_NAMES: &str = include_str!("kafka-settings.txt");

/// A parsed configuration file.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// (name, value) pairs, in order.
    pub(super) values: Vec<(String, String)>,
    /// Warnings, such as for ignored settings.
    pub(super) warnings: Vec<String>,
    /// Settings that this server cannot honour.
    pub(super) errors: Vec<ConfigError>,
    /// Errors for unsupported settings. They are raised only if TLS, SASL or ACLs are enabled.
    pub(super) errors_if_secured: Vec<ConfigError>,
    /// Errors that are raised only if no source sets `remote.log.storage.url`.
    pub(super) errors_without_bucket: Vec<ConfigError>,
}

/// Reads a configuration file.
///
/// # Errors
/// The file cannot be read, or is neither TOML nor a properties file.
pub(super) fn read(path: &Path, environment: &BTreeMap<String, String>) -> Result<Contents, ConfigError> {
    let fail = |reason: String| ConfigError::File { path: path.to_owned(), reason };
    let bytes = std::fs::read(path).map_err(|error| fail(error.to_string()))?;
    let text = decode_text(&bytes).map_err(fail)?;
    // Java also treats a lone carriage return as a line ending.
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    if path.extension().is_some_and(|extension| extension == "properties") || is_properties(&text) {
        return Ok(from_kafka(path, properties(&text)));
    }
    let values = parse_file(path, &text, environment)?;
    Ok(Contents { values, ..Contents::default() })
}

/// Decodes a configuration file for the client commands. Returns an empty string for a Kafka `server.properties`, which
/// has no client settings.
///
/// # Errors
/// The contents are not valid UTF-8 or UTF-16.
pub fn client_text(bytes: &[u8]) -> Result<String, String> {
    let text = decode_text(bytes)?;
    Ok(if is_properties(&text) { String::new() } else { text })
}

/// Whether the text is a Java properties file: it is not valid TOML, and all its names and values are unquoted.
fn is_properties(text: &str) -> bool {
    text.parse::<toml::Table>().is_err()
        && text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', '!'])).all(
            |line| {
                let (name, value) = line.split_once('=').unwrap_or((line, ""));
                !name.starts_with(['[', '"', '\'']) && !value.trim().starts_with(['"', '\'', '[', '{'])
            },
        )
}

/// Parses a properties file as `java.util.Properties` does. For a repeated name, the last value wins.
pub fn properties(text: &str) -> BTreeMap<String, String> {
    let mut pairs = BTreeMap::new();
    let mut lines = text.lines().map(str::trim_start);
    while let Some(first) = lines.next() {
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }
        let mut line = first.to_owned();
        // An odd number of trailing backslashes continues the line.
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

/// A setting that Kafka enforces but this server cannot: (name, predicate that matches unsupported values, error
/// message).
type Enforced = (&'static str, fn(&str) -> bool, &'static str);
const ENFORCED: [Enforced; 6] = [
    (
        "log.cleaner.enable",
        |is_enabled| is_enabled.eq_ignore_ascii_case("false"),
        "compaction cannot be turned off, and would remove records: give those topics cleanup.policy=delete instead",
    ),
    ("ssl.cipher.suites", is_set, "cipher suites cannot be chosen: clients could use others than these"),
    (
        "process.roles",
        |roles| !roles.split(',').any(|role| role.trim() == "broker"),
        "the broker role is required",
    ),
    (
        "create.topic.policy.class.name",
        is_set,
        "policy classes are not supported: topics would be created without this check",
    ),
    (
        "alter.config.policy.class.name",
        is_set,
        "policy classes are not supported: settings would be altered without this check",
    ),
    ("client.quota.callback.class", is_set, "quotas are set by user, client id and address, not by a class"),
];

/// Settings that name a Java class involved in client authentication.
const AUTHENTICATION_CLASSES: [&str; 4] = [
    "principal.builder.class",
    "sasl.server.callback.handler.class",
    "jwt.validator.class",
    "ssl.engine.factory.class",
];

/// Whether `name` is `setting`, for the broker or for one listener.
fn is_setting(name: &str, setting: &str) -> bool {
    let of_listener = name.strip_prefix("listener.name.").and_then(|rest| rest.split_once('.'));
    of_listener.map_or(name, |(_, own)| own) == setting
}

fn is_set(value: &str) -> bool {
    !value.is_empty()
}

pub(super) fn is_kafka_name(name: &str) -> bool {
    KAFKA_SETTING_NAMES.lines().any(|it| it == name)
}

/// What is wrong with a line that earlier versions ignored, and that therefore must not stop a broker.
fn tiering_mistake(name: &str, value: &str) -> Option<String> {
    let is_tiering = |name: &&str| name.starts_with("remote.") || name.starts_with("log.local.");
    match (find(canonical(name)), is_kafka_name(name)) {
        (Some(setting), true) if is_tiering(&name) => {
            setting_units::convert(name, value).and_then(|plain| check(setting, &plain)).err()
        }
        (None, false) => suggestion(name).filter(is_tiering).map(|meant| format!("did you mean '{meant}'?")),
        _ => None,
    }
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
        if AUTHENTICATION_CLASSES.iter().any(|end| name.ends_with(end))
            && is_set(&value)
            && !value.starts_with("org.apache.kafka.")
        {
            let (name, value, reason) = (
                name.clone(),
                value.clone(),
                "Java classes are not supported: clients would be authenticated without this class"
                    .to_owned(),
            );
            contents.errors_if_secured.push(ConfigError::Invalid { origin: origin(), name, value, reason });
        }
        let rejection =
            ENFORCED.iter().find(|(enforced, asks, _)| is_setting(&name, enforced) && asks(&value));
        if let Some((_, _, reason)) = rejection {
            let reason = (*reason).to_owned();
            contents.errors.push(ConfigError::Invalid { origin: origin(), name, value, reason });
        } else if name == "remote.log.storage.system.enable" && value.eq_ignore_ascii_case("true") {
            let reason = format!("tiered storage needs {}, and uses no plugin", bucket::URL);
            contents.errors_without_bucket.push(ConfigError::Invalid {
                origin: origin(),
                name,
                value,
                reason,
            });
        } else if let Some(reason) = tiering_mistake(&name, &value) {
            contents.warnings.push(format!("{}: {name} is ignored: {reason}", path.display()));
        } else if name == "queued.max.request.bytes" && value == "-1" {
            contents.warnings.push(format!(
                "{}: {name} = -1 is ignored: request memory is always limited",
                path.display()
            ));
        } else if name == "offsets.topic.replication.factor" {
            contents.warnings.push(format!(
                "{}: {name} is ignored: the topic has three replicas, or five on five or more nodes",
                path.display()
            ));
            contents.values.push((name, value));
        } else if name.starts_with("controller.quorum.") {
            contents.warnings.push(format!(
                "{}: {name} is ignored: nodes of a cluster find each other by peer.seeds (--seeds)",
                path.display()
            ));
        } else if SETTINGS.iter().any(|setting| setting.name == canonical(&name))
            || parse_listener_override(&name).is_some()
        {
            if value.contains(" #") || value.contains("\t#") {
                contents.warnings.push(format!(
                    "{}: the value of {name} includes its '#' and what follows, as in Kafka; a comment needs a line of its own",
                    path.display()
                ));
            }
            contents.values.push((name, value));
        } else if !is_kafka_name(&name)
            && let Some(suggestion) = suggestion(&name)
        {
            let suggestion = Some(suggestion);
            contents.errors.push(ConfigError::Unknown { origin: origin(), name, suggestion });
        } else {
            contents
                .warnings
                .push(format!("{}: {name} is ignored: it does not apply to Alluvium", path.display()));
        }
    }
    contents
}
