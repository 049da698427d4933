//! The settings of a mirror: how to reach the source, and what to copy.

use std::{collections::BTreeMap, time::Duration};

use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec},
    patterns,
};
use alluvium_security::{
    sasl::{
        Mechanism,
        tokens::{ClientCredentials, Tokens, parse_extensions},
    },
    tls::{ClientTls, Pem},
};
use log_store::config::closest;
use metadata::access::Secret;
use regex::Regex;

use crate::InvalidSetting;

/// Every setting of a mirror.
///
/// The `ssl.*` settings hold the contents of PEM files, because a client must not make the broker open a file.
pub const SETTING_NAMES: [&str; 24] = [
    "acls.enable",
    "bootstrap.servers",
    "client.id",
    "consumer.offset.sync.ms",
    "groups",
    "groups.exclude",
    "max.bytes.per.second",
    "request.timeout.ms",
    "sasl.mechanism",
    CLIENT_ID,
    CLIENT_SECRET,
    "sasl.oauthbearer.extensions",
    "sasl.oauthbearer.scope",
    TOKEN_URL,
    "sasl.password",
    "sasl.username",
    "security.protocol",
    "ssl.keystore.certificate.chain",
    "ssl.keystore.key",
    "ssl.truststore.certificates",
    START_POSITION,
    "tombstone.check.enable",
    "topics",
    "topics.exclude",
];
/// The names of the topics that a source's provider writes for itself begin with one of these.
pub const PROVIDER_PREFIXES: [&str; 2] = ["__", "_confluent"];
const CLIENT_ID: &str = "sasl.oauthbearer.client.credentials.client.id";
const CLIENT_SECRET: &str = "sasl.oauthbearer.client.credentials.client.secret";
const TOKEN_URL: &str = "sasl.oauthbearer.token.endpoint.url";
const START_POSITION: &str = "start.position";
const SECRETS: [&str; 3] = [CLIENT_SECRET, "sasl.password", "ssl.keystore.key"];
/// Stands for a secret in the bucket, and so in a restored cluster.
const NOT_RESTORED: &str = "[not restored]";
/// The settings are one metadata record.
const MAX_BYTES: usize = 192 << 10;

#[derive(Clone, Debug)]
pub struct Settings {
    pub bootstrap_servers: Vec<String>,
    pub client_id: String,
    pub request_timeout: Duration,
    pub tls: Option<ClientTls>,
    /// The mechanism, the user and the password. OAUTHBEARER has `tokens` instead of the last two.
    pub sasl: Option<(Mechanism, String, Secret)>,
    /// All connections of the mirror on this node share them.
    pub tokens: Option<Tokens>,
    pub start: StartPosition,
    pub topics: Selection,
    pub groups: Selection,
    pub follows_acls: bool,
    pub offset_sync_interval: Duration,
    /// Whether a partition stops if compaction at the source may have removed tombstones that it lacks.
    pub checks_tombstones: bool,
    /// For each node.
    pub max_bytes_per_second: Option<u64>,
}

/// The setting `start.position`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPosition {
    Start,
    End,
    /// The first record at or after this time, in Unix milliseconds.
    Time(i64),
}

impl StartPosition {
    /// Parses `start`, `end` or `@TIME`. A relative time counts from `now_ms`.
    pub fn parse(text: &str, now_ms: i64) -> Result<Self, String> {
        let spec = OffsetSpec::parse(text, now_ms).map(|(spec, _)| spec);
        match spec {
            Ok(OffsetSpec { from: Bound::Start, to: None }) => Ok(Self::Start),
            Ok(OffsetSpec { from: Bound::End, to: None }) => Ok(Self::End),
            Ok(OffsetSpec { from: Bound::Time(time_ms @ 0..), to: None }) => Ok(Self::Time(time_ms)),
            _ => Err(format!("'{text}' is not start, end or a time such as @2026-02-14T09:00:00Z")),
        }
    }
}

/// The names that match one list of patterns, and not the other.
#[derive(Clone, Debug)]
pub struct Selection {
    included: Option<Regex>,
    excluded: Option<Regex>,
    /// Those of the included patterns that spell out the prefix of a provider's topics.
    explicit: Option<Regex>,
}

impl Selection {
    pub fn excludes(&self, name: &str) -> bool {
        self.excluded.as_ref().is_some_and(|pattern| pattern.is_match(name))
    }

    pub fn names_explicitly(&self, name: &str) -> bool {
        self.explicit.as_ref().is_some_and(|pattern| pattern.is_match(name))
    }

    pub fn contains(&self, name: &str) -> bool {
        self.included.as_ref().is_some_and(|pattern| pattern.is_match(name)) && !self.excludes(name)
    }
}

/// The unparsed settings of a mirror.
struct Values<'a>(&'a BTreeMap<String, String>);

impl Values<'_> {
    /// The trimmed value, unless it is empty.
    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    fn number(&self, name: &str, range: std::ops::RangeInclusive<u64>) -> Result<Option<u64>, String> {
        let Some(text) = self.get(name) else { return Ok(None) };
        match text.parse::<u64>() {
            Ok(number) if range.contains(&number) => Ok(Some(number)),
            _ => Err(format!(
                "{name}: '{text}' is not a whole number from {} to {}",
                range.start(),
                range.end()
            )),
        }
    }

    fn flag(&self, name: &str, default: bool) -> Result<bool, String> {
        let Some(text) = self.get(name) else { return Ok(default) };
        text.to_ascii_lowercase().parse().map_err(|_| format!("{name}: '{text}' is neither true nor false"))
    }

    fn selection(&self, name: &str) -> Result<Selection, String> {
        let compile = |name: &str, default, is_wanted: fn(&&str) -> bool| {
            let list = self.0.get(name).map_or(default, String::as_str);
            let wanted = split_patterns(list).filter(is_wanted);
            let alternatives: Vec<_> = wanted.map(|pattern| format!("(?:{pattern})")).collect();
            if alternatives.is_empty() {
                return Ok(None);
            }

            patterns::whole(&alternatives.join("|"))
                .map(Some)
                .map_err(|reason| format!("{name}: '{list}' is not a regular expression: {reason}"))
        };

        Ok(Selection {
            included: compile(name, ".*", |_| true)?,
            excluded: compile(&format!("{name}.exclude"), "", |_| true)?,
            explicit: compile(name, "", |pattern| is_explicit(pattern))?,
        })
    }

    fn bootstrap_servers(&self) -> Result<Vec<String>, String> {
        let mut addresses = Vec::new();
        for entry in self.get("bootstrap.servers").unwrap_or_default().split(',') {
            let address = entry.trim().rsplit("://").next().unwrap_or(entry);
            if address.is_empty() {
                continue;
            }
            if !has_host_and_port(address) {
                return Err(format!("bootstrap.servers: '{address}' is not HOST:PORT"));
            }
            addresses.push(address.to_owned());
        }

        if addresses.is_empty() {
            return Err("bootstrap.servers: the address of the source is missing".to_owned());
        }
        Ok(addresses)
    }

    fn tls(&self) -> ClientTls {
        let pem = |name: &str| {
            self.get(name).map(|text| Pem::Text { name: name.to_owned(), text: Secret(text.into()) })
        };
        ClientTls {
            trusted: pem("ssl.truststore.certificates").into_iter().collect(),
            own: ["ssl.keystore.key", "ssl.keystore.certificate.chain"].into_iter().filter_map(pem).collect(),
        }
    }

    fn sasl(&self) -> Result<(Mechanism, String, Secret), String> {
        let required =
            |name: &str| self.0.get(name).ok_or_else(|| format!("{name} is missing, and SASL needs it"));
        let mechanism = Mechanism::parse(required("sasl.mechanism")?.trim()).map_err(
            |_| "sasl.mechanism: a mirror supports PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 and OAUTHBEARER",
        )?;
        if mechanism == Mechanism::OauthBearer {
            return Ok((mechanism, String::new(), Secret::default()));
        }

        let user = required("sasl.username")?.clone();
        let password = Secret(required("sasl.password")?.clone().into());
        Ok((mechanism, user, password))
    }

    fn tokens(&self, timeout: Duration) -> Result<Tokens, String> {
        let required =
            |name: &str| self.get(name).ok_or_else(|| format!("{name} is missing, and OAUTHBEARER needs it"));
        let credentials = ClientCredentials {
            url: required(TOKEN_URL)?.to_owned(),
            client_id: required(CLIENT_ID)?.to_owned(),
            client_secret: Secret(required(CLIENT_SECRET)?.into()),
            scope: self.get("sasl.oauthbearer.scope").map(str::to_owned),
            trusted: self.get("ssl.truststore.certificates").unwrap_or_default().to_owned(),
            timeout,
        };
        credentials.check_url().map_err(|reason| format!("{TOKEN_URL}: {reason}"))?;

        let extensions = parse_extensions(self.get("sasl.oauthbearer.extensions").unwrap_or_default())
            .map_err(|reason| format!("sasl.oauthbearer.extensions: {reason}"))?;
        Ok(Tokens::new(credentials, extensions))
    }

    fn start(&self) -> Result<StartPosition, String> {
        /// Two values for the current time. A position that differs between them is relative.
        const TWO_TIMES_MS: [i64; 2] = [1 << 50, 1 << 51];

        let text = self.get(START_POSITION).unwrap_or("start");
        let [position, later] = TWO_TIMES_MS.map(|now_ms| StartPosition::parse(text, now_ms));
        if position != later {
            return Err(format!(
                "{START_POSITION}: '{text}' is relative: give a date, or use 'mirror create --start'"
            ));
        }
        // The text is stored as it is, and nodes of 0.3.0 take `@` only as its first character.
        if text.rfind('@').is_some_and(|at| at > 0) {
            return Err(format!("{START_POSITION}: '{text}' is not a time such as @2026-02-14T09:00:00Z"));
        }
        position.map_err(|reason| format!("{START_POSITION}: {reason}"))
    }

    /// Rejects unknown names, missing or misplaced secrets, and settings that are too large to store.
    fn check(&self) -> Result<(), String> {
        if let Some(name) = self.0.keys().find(|name| !SETTING_NAMES.contains(&name.as_str())) {
            return Err(unknown_setting(name));
        }

        let omitted: Vec<_> =
            SECRETS.into_iter().filter(|name| self.get(name) == Some(NOT_RESTORED)).collect();
        if !omitted.is_empty() {
            return Err(format!(
                "{}: a restored mirror has no secrets. Set them with 'alluvium mirror set', or fail the mirror over",
                omitted.join(", ")
            ));
        }

        let shows_key = |(name, value): &(&String, &String)| {
            !SECRETS.contains(&name.as_str()) && value.contains("PRIVATE KEY")
        };
        if let Some((name, _)) = self.0.iter().find(shows_key) {
            return Err(format!(
                "{name}: the status would show this private key: put it in ssl.keystore.key"
            ));
        }

        if serde_json::to_vec(self.0).map_or(0, |json| json.len()) > MAX_BYTES {
            return Err(format!(
                "a mirror's settings have at most {} KiB: give only the source's own CA",
                MAX_BYTES >> 10
            ));
        }
        Ok(())
    }

    fn parse(&self) -> Result<Settings, String> {
        self.check()?;

        let protocol = self.get("security.protocol").unwrap_or("PLAINTEXT").to_ascii_uppercase();
        if !["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"].contains(&&*protocol) {
            return Err("security.protocol: expected PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL".to_owned());
        }

        let milliseconds = |name, default| {
            self.number(name, 100..=3_600_000).map(|millis| Duration::from_millis(millis.unwrap_or(default)))
        };
        let request_timeout = milliseconds("request.timeout.ms", 10_000)?;
        let sasl = if protocol.starts_with("SASL") { Some(self.sasl()?) } else { None };
        let has_tokens = matches!(sasl, Some((Mechanism::OauthBearer, ..)));

        Ok(Settings {
            bootstrap_servers: self.bootstrap_servers()?,
            client_id: self.get("client.id").unwrap_or("alluvium-mirror").chars().take(255).collect(),
            request_timeout,
            tls: protocol.ends_with("SSL").then(|| self.tls()),
            sasl,
            tokens: if has_tokens { Some(self.tokens(request_timeout)?) } else { None },
            start: self.start()?,
            topics: self.selection("topics")?,
            groups: self.selection("groups")?,
            follows_acls: self.flag("acls.enable", false)?,
            offset_sync_interval: milliseconds("consumer.offset.sync.ms", 1000)?,
            checks_tombstones: self.flag("tombstone.check.enable", true)?,
            max_bytes_per_second: self.number("max.bytes.per.second", 1024..=1 << 40)?,
        })
    }
}

/// Whether a node of 0.3.0 ignores the removal of this setting while `mirror.version` is below 2. The level can be that
/// low only while the controller runs 0.3.0.
pub fn needs_level_2(name: &str) -> bool {
    name.starts_with("sasl.oauthbearer.") || name == START_POSITION
}

/// Rejects the changes that are wrong even if their result is valid. `None` restores a default.
pub fn check_changes(
    current: &BTreeMap<String, String>,
    changes: &BTreeMap<String, Option<String>>,
) -> Result<(), InvalidSetting> {
    let is_changed = |name: &str| changes.get(name).is_some_and(|value| value.as_ref() != current.get(name));
    let reason = if is_changed(START_POSITION) {
        format!("{START_POSITION}: it applies at the creation, and cannot be changed")
    } else if is_changed(TOKEN_URL)
        && current.contains_key(CLIENT_SECRET)
        && !changes.contains_key(CLIENT_SECRET)
    {
        format!("{TOKEN_URL}: the stored secret is not sent to another address: give {CLIENT_SECRET} with it")
    } else {
        return Ok(());
    };
    Err(InvalidSetting { reason })
}

pub fn unknown_setting(name: &str) -> String {
    match closest(name, SETTING_NAMES) {
        Some(meant) => format!("a mirror has no setting '{name}'; did you mean '{meant}'?"),
        None => format!("a mirror has no setting '{name}'; it has {}", SETTING_NAMES.join(", ")),
    }
}

fn has_host_and_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
}

/// Whether a pattern of `topics` is meant for a provider's topics, unlike `.*`.
fn is_explicit(pattern: &str) -> bool {
    pattern.starts_with('_') || PROVIDER_PREFIXES.iter().any(|prefix| pattern.contains(prefix))
}

/// Splits at the commas that are not part of a pattern, as the one in `a{1,3}` is.
fn split_patterns(list: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0_usize;
    let mut is_escaped = false;
    let is_separator = move |character| {
        if std::mem::take(&mut is_escaped) {
            return false;
        }
        match character {
            '\\' => is_escaped = true,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        character == ',' && depth == 0
    };
    list.split(is_separator).map(str::trim).filter(|pattern| !pattern.is_empty())
}

impl Settings {
    /// # Errors
    /// The reason begins with the name of the setting.
    pub fn parse(values: &BTreeMap<String, String>) -> Result<Self, InvalidSetting> {
        Values(values).parse().map_err(|reason| InvalidSetting { reason })
    }
}

/// The settings as a status shows them.
pub fn shown(values: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let show = |(name, value): (&String, &String)| {
        (name.clone(), if SECRETS.contains(&name.as_str()) { "[hidden]".to_owned() } else { value.clone() })
    };
    values.iter().map(show).collect()
}

pub fn remove_secrets(values: &mut BTreeMap<String, String>) {
    for name in SECRETS {
        if let Some(value) = values.get_mut(name) {
            NOT_RESTORED.clone_into(value);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Settings, String> {
        let all = [("bootstrap.servers", "SSL://a:1, [::1]:2")].iter().chain(pairs);
        Settings::parse(&all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
            .map_err(|error| error.reason)
    }

    #[test]
    fn a_start_position_has_at_most_one_prefix() {
        assert!(parse(&[("start.position", "@2026-02-14")]).is_ok());
        assert!(parse(&[("start.position", "@@2026-02-14")]).is_err());
    }

    #[test]
    fn patterns_are_lists_that_match_whole_names() {
        let settings =
            parse(&[("topics", "orders, eu-[a,b]{1,2}"), ("topics.exclude", "eu-bb"), ("groups", "")])
                .unwrap();
        let matching =
            ["orders", "orders2", "eu-ab", "eu-bb", "eu-abb"].map(|topic| settings.topics.contains(topic));
        assert_eq!(matching, [true, false, true, false, false]);
        assert!(!settings.groups.contains("any") && parse(&[]).unwrap().groups.contains("any"));
        assert_eq!(settings.bootstrap_servers, ["a:1", "[::1]:2"]);
    }

    #[test]
    fn an_error_names_its_setting_and_no_secret() {
        let sasl = [("security.protocol", "sasl_ssl"), ("sasl.password", "hunter2")];
        for (pairs, reason) in [
            (&[("topic", "a")][..], "did you mean 'topics'"),
            (&[("groups.exclude", "(")], "groups.exclude: '('"),
            (&[("bootstrap.servers", "kafka")], "'kafka' is not HOST:PORT"),
            (&[("max.bytes.per.second", "1MB")], "max.bytes.per.second: '1MB'"),
            (
                &[("ssl.keystore.certificate.chain", "BEGIN PRIVATE KEY hunter2")],
                "put it in ssl.keystore.key",
            ),
            (&sasl, "sasl.mechanism is missing"),
            (&[sasl[0], sasl[1], ("sasl.mechanism", "GSSAPI")], "supports PLAIN"),
        ] {
            let error = parse(pairs).unwrap_err();
            assert!(error.contains(reason) && !error.contains("hunter2"), "{error}");
        }
        let complete = parse(&[
            sasl[0],
            sasl[1],
            ("sasl.mechanism", "PLAIN"),
            ("sasl.username", "ann"),
            ("ssl.keystore.key", "hunter2"),
        ]);
        assert!(!format!("{:?}", complete.unwrap()).contains("hunter2"));
    }

    proptest! {
        #[test]
        fn any_value_is_accepted_or_rejected(name in proptest::sample::select(&SETTING_NAMES[..]), value in "[-a-c,:/(){}\\[\\]\\\\0-9 é]{0,12}") {
            if let Err(reason) = parse(&[(name, &value)]) {
                prop_assert!(reason.starts_with(name), "{}", reason);
            }
        }
    }
}
