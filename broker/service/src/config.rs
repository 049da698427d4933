//! Loads and validates the server configuration.
//!
//! ```text
//! flag > --set key=value > ALLUVIUM_<KEY> > file > default
//!
//! file: the one given with -c, or else every existing file in config_files(); earlier files win
//! ```
//! The `SETTINGS` table drives the parser, "did you mean" suggestions, DescribeConfigs for brokers, and
//! `deploy/alluvium.toml` (the output of `annotated`; a test keeps it current). A configuration file may also
//! have a `[client]` table for the CLI's client commands. Kafka's `server.properties` format is accepted too.
//! No other part of the broker reads environment variables.
//!
//! All errors are reported together, so that a file can be fixed in one pass.

mod file;
mod listeners;
mod security;
mod settings;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fmt::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

pub use file::{client_text, toml_error};
pub use listeners::Listener;
use log_store::{
    config::{LogConfig, TOPIC_SETTINGS, TopicSetting, closest},
    disk::DIRECT_ALIGNMENT,
};
use replication::placement::NODE_SETTINGS;
pub use security::{ListenerSecurity, Security};
pub use settings::{
    BROKERS, CA, CERTIFICATE, CLIENT_ID, CLIENT_SETTINGS, COLOR, ClientSetting, Kind, MECHANISM, OUTPUT,
    PASSWORD, SECURITY, SETTINGS, Setting, TIMEOUT, TOKEN, USER,
};
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};
use tracing_subscriber::EnvFilter;

use self::{
    listeners::listeners,
    security::{ListenerOverrides, parse_listener_override},
};

/// Where a value came from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The default in [`SETTINGS`].
    Default,
    File(PathBuf),
    /// The named environment variable.
    Environment(String),
    /// `--set`.
    Set,
    /// The named command-line flag.
    Flag(&'static str),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Environment(name) => write!(f, "environment variable {name}"),
            Self::Set => f.write_str("--set"),
            Self::Flag(name) => f.write_str(name),
        }
    }
}

/// Values by setting, and where each came from.
type Values = BTreeMap<&'static str, (String, Origin)>;

/// An invalid configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// There is no such setting.
    #[error("{origin}: there is no setting '{name}'{}", match suggestion { Some(meant) => format!("; {}", log_store::config::did_you_mean(name, meant)), None => String::new() })]
    Unknown {
        origin: Origin,
        name: String,
        /// The closest valid setting name.
        suggestion: Option<&'static str>,
    },
    /// The value is invalid for the setting.
    #[error("{origin}: {name} = '{value}': {reason}")]
    Invalid {
        origin: Origin,
        name: String,
        value: String,
        /// Why the value is invalid, or what was expected.
        reason: String,
    },
    /// A file could not be read, or is not TOML.
    #[error("{path}: {reason}")]
    File {
        path: PathBuf,
        /// The I/O or parse error.
        reason: String,
    },
    /// The value of an `ALLUVIUM_` environment variable is not UTF-8.
    #[error("environment variable {name}: its value is not UTF-8")]
    NotUtf8 { name: String },
    /// Settings that contradict each other.
    #[error("{0}")]
    Contradiction(String),
    /// Multiple errors.
    #[error("{} settings are invalid:{}", .0.len(), .0.iter().map(|error| format!("\n  {error}")).collect::<String>())]
    Several(Vec<ConfigError>),
}

impl ConfigError {
    /// Joins errors into one; `Ok` if there are none.
    fn join(mut errors: Vec<Self>) -> Result<(), Self> {
        match errors.len() {
            0 => Ok(()),
            1 => Err(errors.remove(0)),
            _ => Err(Self::Several(errors)),
        }
    }
}

/// The configuration sources that override the defaults.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// `-c FILE`. If set, no other file is read.
    pub file: Option<PathBuf>,
    /// `--set key=value`, in order.
    pub set: Vec<(String, String)>,
    /// Command-line flags that map to a setting: (flag, setting, value).
    pub flags: Vec<(&'static str, &'static str, String)>,
    /// Environment variables. `Sources::from_environment` fills this from the process environment.
    pub environment: BTreeMap<String, String>,
    /// Alternative environment variables for settings, applied in order: (variable, setting, value). A setting's
    /// standard `ALLUVIUM_<KEY>` variable takes precedence.
    pub variables: Vec<(String, &'static str, String)>,
    /// The files to read if `file` is `None`. Missing files are skipped, and earlier files take precedence.
    pub files: Vec<PathBuf>,
    /// Other `ALLUVIUM_` variables that the program reads.
    pub known_variables: Vec<String>,
}

impl Sources {
    /// Uses the process environment and the default configuration file locations.
    ///
    /// # Errors
    /// [`ConfigError::NotUtf8`].
    pub fn from_environment() -> Result<Self, ConfigError> {
        Self::from_variables(std::env::vars_os())
    }

    /// Like `from_environment`, but with the given variables. Only `ALLUVIUM_` variables must be valid UTF-8.
    fn from_variables(variables: impl Iterator<Item = (OsString, OsString)>) -> Result<Self, ConfigError> {
        let mut environment = BTreeMap::new();
        for (name, value) in variables {
            match (name.into_string(), value.into_string()) {
                (Ok(name), Ok(value)) => _ = environment.insert(name, value),
                (Ok(name), Err(_)) if name.starts_with("ALLUVIUM_") => {
                    return Err(ConfigError::NotUtf8 { name });
                }
                _ => {}
            }
        }
        let files = config_files(&|name| environment.get(name).cloned());
        Ok(Self { environment, files, ..Self::default() })
    }
}

/// The default configuration file paths, highest precedence first: current directory, per-user, system-wide.
pub fn config_files(env: &dyn Fn(&str) -> Option<String>) -> Vec<PathBuf> {
    // The XDG base directory specification says to ignore an empty or relative path.
    let absolute = |name: &str| env(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let user = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")));
    [Some(PathBuf::new()), user.map(|user| user.join("alluvium")), Some(PathBuf::from("/etc/alluvium"))]
        .into_iter()
        .flatten()
        .map(|folder| folder.join("alluvium.toml"))
        .collect()
}

/// The validated configuration. Settings that the broker reads directly have typed fields; `values` has every setting
/// by name.
#[derive(Clone, Debug)]
pub struct Config {
    /// `node.id`.
    pub node_id: i32,
    /// `broker.rack`.
    pub rack: Option<String>,
    /// `log.dir`.
    pub data_dir: PathBuf,
    /// `wal.dir`.
    pub wal_dir: Option<PathBuf>,
    /// `wal.file.bytes`.
    pub wal_file_bytes: u64,
    /// `listeners` combined with `advertised.listeners`.
    pub listeners: Vec<Listener>,
    /// ACL and quota settings, and TLS for the peer and admin ports.
    pub security: Security,
    /// `peer.listen` with `peer.advertise` and `peer.seeds`.
    pub peers: Option<Peers>,
    /// `admin.listen`.
    pub admin_listen: Option<String>,
    /// `num.partitions`.
    pub num_partitions: i32,
    /// `default.replication.factor`, if it is set.
    pub default_replication_factor: Option<i16>,
    /// `auto.create.topics.enable`.
    pub auto_create_topics: bool,
    /// `delete.topic.enable`.
    pub delete_topics: bool,
    /// `socket.request.max.bytes`.
    pub request_max_bytes: usize,
    /// `queued.max.request.bytes`.
    pub queued_max_bytes: usize,
    /// `fetch.max.bytes`.
    pub fetch_max_bytes: usize,
    /// `max.incremental.fetch.session.cache.slots`.
    pub fetch_session_slots: usize,
    /// `connections.max.idle.ms`.
    pub connections_max_idle: Duration,
    /// `socket.send.buffer.bytes`; `None` uses the OS default.
    pub socket_send_buffer_bytes: Option<u32>,
    /// `max.connections`.
    pub max_connections: usize,
    /// `max.connections.per.ip`.
    pub max_connections_per_ip: usize,
    /// `offsets.topic.num.partitions`.
    pub offsets_topic_partitions: i32,
    /// `offsets.retention.minutes`.
    pub offsets_retention: Duration,
    /// `offsets.retention.check.interval.ms`.
    pub offsets_retention_check_interval: Duration,
    /// `offset.metadata.max.bytes`.
    pub offset_metadata_max_bytes: usize,
    /// `group.initial.rebalance.delay.ms`.
    pub group_initial_rebalance_delay: Duration,
    /// `group.min.session.timeout.ms`.
    pub group_min_session_timeout: Duration,
    /// `group.max.session.timeout.ms`.
    pub group_max_session_timeout: Duration,
    /// `group.max.size`.
    pub group_max_size: usize,
    /// `transaction.state.log.num.partitions`.
    pub transaction_topic_partitions: i32,
    /// `transaction.max.timeout.ms`.
    pub transaction_max_timeout: Duration,
    /// `transactional.id.expiration.ms`.
    pub transactional_id_expiration: Duration,
    /// `producer.id.expiration.ms`.
    pub producer_id_expiration: Duration,
    /// `log.retention.check.interval.ms`.
    pub retention_check_interval: Duration,
    /// `metrics.partition.level`.
    pub metrics_partition_level: PartitionLevel,
    /// `metrics.partition.series.max`.
    pub metrics_partition_series_max: usize,
    /// `log.level`.
    pub log_level: String,
    /// `log.format` is `json`.
    pub log_json: bool,
    /// Default topic configuration.
    pub log_defaults: LogConfig,
    /// Every setting's value as text, and where it came from.
    pub values: Values,
    listener_overrides: ListenerOverrides,
    /// Non-fatal configuration problems to show to the operator.
    pub warnings: Vec<String>,
}

/// Addresses for communication between the nodes of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peers {
    /// The address to bind for peer connections.
    pub listen: String,
    /// The address advertised to peers. Port 0 means the port that was actually bound.
    pub advertise: String,
    /// The addresses of the initial voters.
    pub seeds: Vec<String>,
}

/// Which partitions get per-partition metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionLevel {
    /// As many as `metrics.partition.series.max` allows.
    Auto,
    /// Every replica on this node.
    All,
    /// Only the partitions that this node leads.
    Leaders,
    Off,
}

/// Looks up a setting by name.
pub fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name)
}

/// Whether a setting's value must not be shown.
pub fn is_secret(name: &str) -> bool {
    name == "sasl.jaas.config"
}

/// The value to display in output and errors, with secrets redacted.
fn shown<'a>(name: &str, value: &'a str) -> &'a str {
    if is_secret(name) && !value.is_empty() { "[hidden]" } else { value }
}

/// Alternative setting names that Kafka accepts: (alias, canonical name).
pub const ALIASES: [(&str, &str); 2] = [("broker.id", "node.id"), ("log.dirs", "log.dir")];

/// Resolves an alias to the canonical setting name.
fn canonical(name: &str) -> &str {
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, own)| own)
}

/// Suggests a setting for an unknown name. For a topic setting or one of its synonyms, this is the corresponding broker
/// setting, if there is one. Otherwise it is the setting with the closest spelling.
fn suggestion(name: &str) -> Option<&'static str> {
    let has_name = |topic: &&TopicSetting| {
        topic.name == name || topic.synonyms.iter().any(|(synonym, _)| *synonym == name)
    };
    match TOPIC_SETTINGS.iter().find(has_name) {
        Some(topic) => topic.synonyms.iter().find_map(|(synonym, _)| find(synonym)).map(|found| found.name),
        None => closest(name, SETTINGS.iter().map(|setting| setting.name)),
    }
}

/// The environment variable for a setting: `log.retention.ms` is `ALLUVIUM_LOG_RETENTION_MS`.
pub fn environment_name(setting: &str) -> String {
    let mut name = String::from("ALLUVIUM_");
    name.extend(
        setting.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' }),
    );
    name
}

impl Config {
    /// Merges the sources in order of precedence and validates every value.
    ///
    /// # Errors
    /// Reports every invalid setting, with its origin.
    pub fn load(sources: &Sources) -> Result<Self, ConfigError> {
        let mut values: Values = SETTINGS
            .iter()
            .map(|setting| (setting.name, (setting.default.to_owned(), Origin::Default)))
            .collect();
        let (mut errors, mut warnings) = (Vec::new(), Vec::new());
        let (mut given, mut errors_if_secured) = (Vec::new(), Vec::new());
        let files: Vec<&PathBuf> = match &sources.file {
            Some(file) => vec![file],
            None => sources.files.iter().rev().filter(|path| path.is_file()).collect(),
        };
        for path in files {
            match file::read(path, &sources.environment) {
                Ok(contents) => {
                    let origin = |(name, value)| (name, value, Origin::File(path.clone()));
                    given.extend(contents.values.into_iter().map(origin));
                    warnings.extend(contents.warnings);
                    errors.extend(contents.errors);
                    errors_if_secured.extend(contents.errors_if_secured);
                }
                Err(error) => errors.push(error),
            }
        }
        let variables = sources.variables.iter();
        given.extend(variables.map(|(variable, name, value)| {
            ((*name).to_owned(), value.clone(), Origin::Environment(variable.clone()))
        }));
        for name in setting_names() {
            let variable = environment_name(name);
            if let Some(value) = sources.environment.get(&variable) {
                given.push((name.to_owned(), value.clone(), Origin::Environment(variable)));
            }
        }
        given.extend(sources.set.iter().map(|(name, value)| (name.clone(), value.clone(), Origin::Set)));
        let flags = sources.flags.iter();
        given
            .extend(flags.map(|(flag, name, value)| ((*name).to_owned(), value.clone(), Origin::Flag(flag))));
        let mut listener_overrides = ListenerOverrides::new();
        for (name, value, origin) in given {
            let (values, name) = match parse_listener_override(&name) {
                Some((listener, setting)) => {
                    let own = listener_overrides.entry(listener).or_default();
                    if own.get(setting).is_some_and(|(other, from)| *from == origin && other != value.trim())
                    {
                        errors.push(ConfigError::Contradiction(format!(
                            "{origin}: {name}: all mechanisms of a listener must use the same {setting}"
                        )));
                    }
                    (own, setting)
                }
                None => (&mut values, name.as_str()),
            };
            errors.extend(put(values, name, &value, origin).err());
        }
        warnings.extend(unknown_variables(sources));
        let config = Self::from_values(values, listener_overrides);
        if config.as_ref().is_ok_and(Self::is_guarded) {
            errors.extend(errors_if_secured);
        }
        match config {
            Ok(config) => ConfigError::join(errors)
                .map(|()| Self { warnings: [warnings, config.warnings].concat(), ..config }),
            Err(ConfigError::Several(others)) => {
                errors.extend(others);
                Err(ConfigError::Several(errors))
            }
            Err(other) => {
                errors.push(other);
                Err(ConfigError::join(errors).expect_err("an error was just pushed"))
            }
        }
    }

    /// The default configuration with the given overrides, for tests and embedded brokers.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn with(set: &[(&str, &str)]) -> Result<Self, ConfigError> {
        Self::load(&Sources {
            set: set.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
            ..Sources::default()
        })
    }

    /// Applies `changes` and validates the result.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn change(self, changes: &[(&str, String)], origin: &Origin) -> Result<Self, ConfigError> {
        let mut values = self.values;
        for (name, value) in changes {
            put(&mut values, name, value, origin.clone())?;
        }
        Self::from_values(values, self.listener_overrides)
            .map(|config| Self { warnings: self.warnings, ..config })
    }

    /// The explicitly configured values of the settings that the `replication` crate reads.
    pub fn node_settings(&self) -> BTreeMap<String, String> {
        let set = NODE_SETTINGS.iter().filter_map(|setting| {
            let (value, _) =
                self.values.get(setting.name).filter(|(_, origin)| *origin != Origin::Default)?;
            Some((setting.name.to_owned(), setting.normalize(value).ok()?))
        });
        set.collect()
    }

    /// `cluster.id`, if it is set.
    pub fn cluster_id(&self) -> Option<String> {
        Some(self.values["cluster.id"].0.clone()).filter(|id| !id.is_empty())
    }

    /// Whether ACLs are enabled or any listener uses TLS or SASL.
    pub fn is_guarded(&self) -> bool {
        self.security.authorizer.is_some()
            || self.listeners.iter().any(|listener| !listener.security.is_open())
    }

    /// Lists every setting, including per-listener overrides, with its value and origin. Secrets are redacted.
    pub fn shown(&self) -> impl Iterator<Item = (String, &str, &Origin)> {
        let own = self
            .listener_overrides
            .iter()
            .map(|(name, values)| (format!("listener.name.{}.", name.to_ascii_lowercase()), values));
        [(String::new(), &self.values)].into_iter().chain(own).flat_map(|(prefix, values)| {
            values
                .iter()
                .map(move |(name, (value, origin))| (format!("{prefix}{name}"), shown(name, value), origin))
        })
    }

    fn from_values(values: Values, listener_overrides: ListenerOverrides) -> Result<Self, ConfigError> {
        let text = |name: &str| values[name].0.clone();
        let optional = |name: &str| Some(values[name].0.clone()).filter(|value| !value.is_empty());
        let number = |name: &str| -> i64 {
            values[name].0.parse().unwrap_or_else(|_| unreachable!("{name} was checked to be a number"))
        };
        let millis = |name: &str| Duration::from_millis(number(name).unsigned_abs());
        let size = |name: &str| usize::try_from(number(name)).unwrap_or(usize::MAX);
        let flag = |name: &str| values[name].0.eq_ignore_ascii_case("true");
        let int = |name: &str| i32::try_from(number(name)).unwrap_or(i32::MAX);
        let short = |name: &str| i16::try_from(number(name)).unwrap_or(i16::MAX);
        let mut errors = check_constraints(&values);
        let listeners = listeners(&values, &listener_overrides).unwrap_or_else(|error| {
            errors.push(error);
            Vec::new()
        });
        let security = Security::new(&values).unwrap_or_else(|error| {
            errors.push(error);
            Security::default()
        });
        let log_defaults = LogConfig::from_broker_settings(|name| Some(values.get(name)?.0.clone()))
            .unwrap_or_else(|error| {
                errors.push(ConfigError::Contradiction(error.to_string()));
                LogConfig::default()
            });
        let unknown =
            listener_overrides.keys().filter(|name| listeners.iter().all(|listener| listener.name != **name));
        let warnings =
            unknown.map(|name| format!("there is no listener {name}: its settings are ignored")).collect();
        let config = Self {
            node_id: int("node.id"),
            rack: optional("broker.rack"),
            data_dir: text("log.dir").into(),
            wal_dir: optional("wal.dir").map(PathBuf::from),
            wal_file_bytes: number("wal.file.bytes").unsigned_abs(),
            listeners,
            security,
            listener_overrides,
            peers: peers(&values, &mut errors),
            admin_listen: optional("admin.listen"),
            num_partitions: int("num.partitions"),
            default_replication_factor: (values["default.replication.factor"].1 != Origin::Default)
                .then(|| short("default.replication.factor")),
            auto_create_topics: flag("auto.create.topics.enable"),
            delete_topics: flag("delete.topic.enable"),
            request_max_bytes: size("socket.request.max.bytes"),
            queued_max_bytes: size("queued.max.request.bytes"),
            fetch_max_bytes: size("fetch.max.bytes"),
            fetch_session_slots: size("max.incremental.fetch.session.cache.slots"),
            connections_max_idle: millis("connections.max.idle.ms"),
            socket_send_buffer_bytes: u32::try_from(number("socket.send.buffer.bytes")).ok(),
            max_connections: size("max.connections"),
            max_connections_per_ip: size("max.connections.per.ip"),
            offsets_topic_partitions: int("offsets.topic.num.partitions"),
            offsets_retention: Duration::from_secs(number("offsets.retention.minutes").unsigned_abs() * 60),
            offsets_retention_check_interval: millis("offsets.retention.check.interval.ms"),
            offset_metadata_max_bytes: size("offset.metadata.max.bytes"),
            group_initial_rebalance_delay: millis("group.initial.rebalance.delay.ms"),
            group_min_session_timeout: millis("group.min.session.timeout.ms"),
            group_max_session_timeout: millis("group.max.session.timeout.ms"),
            group_max_size: size("group.max.size"),
            transaction_topic_partitions: int("transaction.state.log.num.partitions"),
            transaction_max_timeout: millis("transaction.max.timeout.ms"),
            transactional_id_expiration: millis("transactional.id.expiration.ms"),
            producer_id_expiration: millis("producer.id.expiration.ms"),
            retention_check_interval: millis("log.retention.check.interval.ms"),
            metrics_partition_level: match text("metrics.partition.level").as_str() {
                "auto" => PartitionLevel::Auto,
                "all" => PartitionLevel::All,
                "leaders" => PartitionLevel::Leaders,
                "off" => PartitionLevel::Off,
                other => unreachable!("metrics.partition.level '{other}' should have failed validation"),
            },
            metrics_partition_series_max: size("metrics.partition.series.max"),
            log_level: text("log.level"),
            log_json: text("log.format") == "json",
            log_defaults,
            warnings,
            values,
        };
        for (contradiction, reason) in [
            (
                config.group_min_session_timeout > config.group_max_session_timeout,
                "group.min.session.timeout.ms is above group.max.session.timeout.ms",
            ),
            (
                config.request_max_bytes > config.queued_max_bytes,
                "socket.request.max.bytes is above queued.max.request.bytes: a request of that size could never be read",
            ),
        ] {
            if contradiction {
                errors.push(ConfigError::Contradiction(reason.to_owned()));
            }
        }
        ConfigError::join(errors).map(|()| config)
    }
}

/// Generates `deploy/alluvium.toml`: every setting with its description and default, commented out.
pub fn annotated() -> String {
    let mut text = String::from(
        "# Settings for `alluvium server`, named as in Kafka. Every value shown is the default: uncomment a line to \
         change it.\n# Precedence, highest first: flag, --set key=value, environment variable \
         (ALLUVIUM_LOG_RETENTION_MS for\n# log.retention.ms), this file, default. In strings, \"${NAME}\" and \
         \"${NAME:default}\" expand to an environment\n# variable. Unknown setting names are errors. The [client] \
         table at the end configures the client commands.\n# You can use Kafka's server.properties instead of this \
         file (-c FILE).\n",
    );
    for setting in SETTINGS {
        text.push('\n');
        for line in wrap(setting.meaning, 118) {
            let _ = writeln!(text, "# {line}");
        }
        match setting.kind {
            Kind::OneOf(words) => {
                let _ = writeln!(text, "# One of {}.", words.join(", "));
            }
            Kind::Integer { min, max } if max < i64::MAX => {
                let _ = writeln!(text, "# From {min} to {max}.");
            }
            Kind::Integer { min: i64::MIN, .. } => {}
            Kind::Integer { min, .. } => {
                let _ = writeln!(text, "# At least {min}.");
            }
            Kind::Double { min, max: f64::MAX } => {
                let _ = writeln!(text, "# At least {min}.");
            }
            Kind::Double { min, max } => {
                let _ = writeln!(text, "# From {min} to {max}.");
            }
            Kind::Bool | Kind::Text | Kind::List => {}
        }
        if NODE_SETTINGS.iter().any(|it| it.name == setting.name) {
            text.push_str("# `alluvium cluster config set` overrides it at run time.\n");
        }
        if !setting.has_effect {
            text.push_str("# Validated and reported for compatibility with tools, but has no effect.\n");
        }
        let bare = matches!(setting.kind, Kind::Integer { .. } | Kind::Double { .. } | Kind::Bool);
        let quoted = !bare || setting.default.is_empty();
        let quote = if quoted { "\"" } else { "" };
        let _ = writeln!(text, "#\"{}\" = {quote}{}{quote}", setting.name, setting.default);
    }
    text.push_str(
        "\n# Dynamic cluster settings. These are not read from this file; use: alluvium cluster config set NAME=VALUE\n",
    );
    for setting in NODE_SETTINGS.iter().filter(|it| find(it.name).is_none()) {
        let _ = writeln!(text, "# - {} (default: {})", setting.name, setting.default);
        wrap(setting.meaning, 116).iter().for_each(|line| _ = writeln!(text, "#   {line}"));
    }
    text.push_str("\n#[client]\n");
    for setting in CLIENT_SETTINGS {
        let _ = writeln!(text, "\n# {}\n#\"{}\" = \"{}\"", setting.meaning, setting.name, setting.default);
    }
    text
}

fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last().map_or(0, String::len);
        if line > 0 && line + 1 + word.len() > width {
            lines.push(String::new());
        }
        if let Some(line) = lines.last_mut() {
            if !line.is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }
    }
    lines
}

/// All setting names. Aliases come first, so that the canonical name wins if both are set.
fn setting_names() -> impl Iterator<Item = &'static str> {
    ALIASES.iter().map(|(alias, _)| *alias).chain(SETTINGS.iter().map(|setting| setting.name))
}

/// Returns a warning for each unrecognized `ALLUVIUM_` environment variable, with a suggestion where possible.
pub fn unknown_variables(sources: &Sources) -> Vec<String> {
    // Ignore the variables that Docker and Kubernetes inject for a container or service named alluvium, and those used
    // by this project's tests.
    const OTHERS: [&str; 11] = [
        "PORT",
        "SERVICE_",
        "ENV_",
        "NAME",
        "REQUIRE_CLIENTS",
        "PEER",
        "SEED",
        "CASES",
        "CRASH_",
        "BLESS",
        "UPDATE_SCRIPTS",
    ];
    let is_unrelated = |name: &str| {
        let rest = name.trim_start_matches("ALLUVIUM_");
        OTHERS.iter().any(|prefix| rest.starts_with(prefix))
    };
    let clients = CLIENT_SETTINGS.iter().flat_map(|setting| [Some(setting.variable), setting.variable_alias]);
    let known: Vec<String> = setting_names()
        .map(environment_name)
        .chain(clients.flatten().map(str::to_owned))
        .chain(sources.known_variables.iter().cloned())
        .collect();
    let ours = sources.environment.keys().filter(|name| name.starts_with("ALLUVIUM_"));
    ours.filter(|name| !known.contains(name) && !is_unrelated(name))
        .map(|name| {
            let meant = SETTINGS.iter().map(|setting| setting.name).find(|setting| {
                // Recognize variables named after the topic-level setting, such as `ALLUVIUM_RETENTION_MS`.
                TOPIC_SETTINGS.iter().any(|topic| {
                    environment_name(topic.name) == **name
                        && topic.synonyms.first().is_some_and(|(synonym, _)| synonym == setting)
                })
            });
            let meant = meant
                .map(environment_name)
                .or_else(|| closest(name, known.iter().map(String::as_str)).map(str::to_owned));
            let meant = meant.map(|meant| format!("; did you mean {meant}?")).unwrap_or_default();
            format!("environment variable {name} matches no setting and is ignored{meant}")
        })
        .collect()
}

/// Checks a value and stores it.
fn put(values: &mut Values, name: &str, value: &str, origin: Origin) -> Result<(), ConfigError> {
    // Trim once, here: the value that is used must be the value that was checked.
    let value = value.trim();
    let Some(setting) = find(canonical(name)) else {
        return Err(ConfigError::Unknown { origin, name: name.to_owned(), suggestion: suggestion(name) });
    };
    match check(setting, value) {
        Ok(()) => {
            values.insert(setting.name, (value.to_owned(), origin));
            Ok(())
        }
        Err(reason) => {
            Err(ConfigError::Invalid { origin, name: name.to_owned(), value: value.to_owned(), reason })
        }
    }
}

/// Validates an already trimmed value against the setting's type and range.
fn check(setting: &Setting, value: &str) -> Result<(), String> {
    if value.is_empty() && setting.default.is_empty() {
        return Ok(());
    }
    let number = value.parse::<i64>();
    let taken = match (setting.topic, setting.kind) {
        (Some(topic), _) => topic.check(value).is_ok(),
        (None, Kind::Bool) => value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false"),
        (None, Kind::Integer { min, max }) => {
            number.as_ref().is_ok_and(|number| (min..=max).contains(number))
        }
        (None, Kind::OneOf(words)) => words.contains(&value),
        (None, Kind::Double { .. } | Kind::Text | Kind::List) => true,
    };
    let takes = match (setting.topic, setting.kind) {
        _ if taken => return Ok(()),
        (_, Kind::Integer { .. }) if number.is_err() => "a whole number without a unit".to_owned(),
        (_, Kind::OneOf(words)) => {
            let suggestion = closest(value, words.iter().copied());
            let suggestion = suggestion.map(|word| format!("; did you mean '{word}'?")).unwrap_or_default();
            format!("one of {}{suggestion}", words.join(", "))
        }
        (Some(topic), _) => topic.expected(),
        (None, Kind::Bool) => "true or false".to_owned(),
        (None, Kind::Integer { min, max: i64::MAX }) => format!("a number of at least {min}"),
        (None, Kind::Integer { min, max }) => format!("a number from {min} to {max}"),
        (None, Kind::Double { .. } | Kind::Text | Kind::List) => {
            unreachable!("any string is valid for these kinds")
        }
    };
    Err(format!("expected {takes}"))
}

/// Validates the constraints that a setting's `Kind` cannot express. After this, a setting can only fail at startup
/// through an OS error.
fn check_constraints(values: &Values) -> Vec<ConfigError> {
    let text = |name: &str| values[name].0.as_str();
    let has_port =
        |address: &str| address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let mut wrong = Vec::new();
    if text("log.dir").is_empty() {
        wrong.push(("log.dir", "expected the path of a directory".to_owned()));
    }
    if text("log.dir").contains(',') {
        let reason = "expected one directory: spreading partitions over several disks is not supported yet";
        wrong.push(("log.dir", reason.to_owned()));
    }
    if text("wal.file.bytes").parse::<usize>().is_ok_and(|bytes| bytes % DIRECT_ALIGNMENT != 0) {
        wrong.push(("wal.file.bytes", format!("expected a multiple of {DIRECT_ALIGNMENT}")));
    }
    for name in ["admin.listen", "http.listen"] {
        if !text(name).is_empty() && !has_port(text(name)) {
            wrong.push((name, "expected HOST:PORT or an empty value".to_owned()));
        }
    }
    let like = text("http.listener.name");
    let mut listeners = text("listeners").split(',').filter_map(|listener| listener.trim().split_once("://"));
    if !like.is_empty() && !listeners.any(|(name, _)| name.eq_ignore_ascii_case(like)) {
        wrong.push(("http.listener.name", "no listener has this name".to_owned()));
    }
    let (policy, policies) =
        ("group.consumer.migration.policy", ["bidirectional", "upgrade", "downgrade", "disabled"]);
    if !policies.iter().any(|known| known.eq_ignore_ascii_case(text(policy))) {
        wrong.push((policy, format!("expected one of {}", policies.join(", "))));
    }
    wrong.extend(log_filter(text("log.level")).err().map(|reason| ("log.level", reason)));
    wrong.into_iter().map(|(name, reason)| invalid(values, name, text(name), reason)).collect()
}

pub fn check_cluster_id(id: &str) -> Result<(), &'static str> {
    let is_valid =
        id.len() <= 255 && id.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
    is_valid.then_some(()).ok_or("expected up to 255 letters, digits, '.', '_' and '-'")
}

/// Parses the `peer.*` settings. Returns `None` if `peer.listen` is not set.
fn peers(values: &Values, errors: &mut Vec<ConfigError>) -> Option<Peers> {
    let text = |name: &str| values[name].0.clone();
    let id = text("cluster.id");
    if let Err(reason) = check_cluster_id(&id) {
        errors.push(invalid(values, "cluster.id", &id, reason.to_owned()));
    }
    let (listen, seeds) = (text("peer.listen"), text("peer.seeds"));
    let seeds: Vec<String> =
        seeds.split(',').map(str::trim).filter(|seed| !seed.is_empty()).map(str::to_owned).collect();
    if listen.is_empty() {
        for name in ["peer.seeds", "peer.advertise"].into_iter().filter(|name| !text(name).is_empty()) {
            let reason =
                "requires peer.listen (--peer-listen), the address that other nodes connect to".to_owned();
            errors.push(invalid(values, name, &text(name), reason));
        }
        return None;
    }
    let advertise = if text("peer.advertise").is_empty() { listen.clone() } else { text("peer.advertise") };
    let addresses = [("peer.listen", &listen), ("peer.advertise", &advertise)];
    let seeds_too = seeds.iter().map(|seed| ("peer.seeds", seed));
    for (name, address) in addresses.into_iter().chain(seeds_too) {
        let reason = match address.rsplit_once(':') {
            Some((_, port)) if port.parse::<u16>().is_err() => "expected HOST:PORT",
            Some((host, _)) if name != "peer.listen" && ["", "0.0.0.0", "[::]", "::"].contains(&host) => {
                "peers cannot connect to a wildcard address: set this node's address with --peer-advertise HOST:PORT"
            }
            Some(_) => continue,
            None => "expected HOST:PORT",
        };
        errors.push(invalid(values, name, address, reason.to_owned()));
    }
    Some(Peers { listen, advertise, seeds })
}

/// Parses `log.level` into a filter. openraft's logs are disabled unless the setting names it, because it reports clean
/// shutdowns and slow peers as errors. The `replication` crate logs the real errors.
///
/// # Errors
/// Returns a message that explains why `level` is invalid.
pub fn log_filter(level: &str) -> Result<EnvFilter, String> {
    const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
    // `EnvFilter` would treat a misspelled level as a module name and suppress all other logs.
    let is_level = |word: &str| LEVELS.iter().any(|level| word.eq_ignore_ascii_case(level));
    let words = level.split(',').map(str::trim);
    if let Some(word) = words.into_iter().find(|word| !is_level(word) && !word.contains(['=', '['])) {
        let suggestion = closest(word, LEVELS).map(|level| format!("; did you mean '{level}'?"));
        return Err(format!(
            "'{word}' is not one of {}{}",
            LEVELS.join(", "),
            suggestion.unwrap_or_default()
        ));
    }
    let is_compiled_out = |word: &str| {
        let level = word.rsplit('=').next().and_then(|level| level.trim().parse::<LevelFilter>().ok());
        level > Some(STATIC_MAX_LEVEL)
    };
    if let Some(word) = level.split(',').find(|word| is_compiled_out(word)) {
        return Err(format!(
            "'{}' is more verbose than this build supports: {STATIC_MAX_LEVEL} at most",
            word.trim()
        ));
    }
    let openraft = if level.contains("openraft") { "" } else { ",openraft=off" };
    EnvFilter::try_new(format!("{level}{openraft}")).map_err(|error| format!("invalid log filter: {error}"))
}

/// Flattens a TOML document to (dotted name, value): `log.retention.ms = 1`, `"log.retention.ms" = 1` and a table
/// `[log.retention]` are equivalent.
fn parse_file(
    path: &Path,
    text: &str,
    environment: &BTreeMap<String, String>,
) -> Result<Vec<(String, String)>, ConfigError> {
    let fail = |reason: String| ConfigError::File { path: path.to_owned(), reason };
    let mut document: toml::Table = text.parse().map_err(|error| fail(toml_error(text, &error)))?;
    // The `[client]` table is only for the CLI's client commands.
    document.remove("client");
    let mut flat = Vec::new();
    let mut open = vec![(String::new(), toml::Value::Table(document))];
    while let Some((name, value)) = open.pop() {
        let value = match value {
            toml::Value::Table(table) => {
                for (key, value) in table.into_iter().rev() {
                    let name = if name.is_empty() { key } else { format!("{name}.{key}") };
                    open.push((name, value));
                }
                continue;
            }
            // Expansion would parse Kafka's `${env:NAME}` as variable `env` with default `NAME`, making "NAME" the
            // password. Leave it unexpanded so that validation rejects it.
            toml::Value::String(text)
                if name.ends_with("jaas.config")
                    && ["${env:", "${file:", "${dir"].iter().any(|it| text.contains(it)) =>
            {
                text
            }
            toml::Value::String(text) => {
                expand(&text, environment).map_err(|reason| fail(format!("{name}: {reason}")))?
            }
            toml::Value::Integer(number) => number.to_string(),
            toml::Value::Boolean(flag) => flag.to_string(),
            toml::Value::Float(number) => number.to_string(),
            toml::Value::Array(items) => {
                let mut words = Vec::new();
                for item in items {
                    match item {
                        toml::Value::String(text) => {
                            words.push(
                                expand(&text, environment)
                                    .map_err(|reason| fail(format!("{name}: {reason}")))?,
                            );
                        }
                        other => {
                            return Err(fail(format!(
                                "{name}: list items must be strings, not {}",
                                other.type_str()
                            )));
                        }
                    }
                }
                words.join(",")
            }
            toml::Value::Datetime(_) => return Err(fail(format!("{name}: no setting takes a date"))),
        };
        flat.push((name, value));
    }
    Ok(flat)
}

/// Replaces `${NAME}` and `${NAME:default}`.
fn expand(text: &str, environment: &BTreeMap<String, String>) -> Result<String, String> {
    let mut out = String::new();
    let mut rest = text;
    while let Some(start) = rest.find("${") {
        out.push_str(&rest[..start]);
        let inner = &rest[start + 2..];
        let end = inner.find('}').ok_or_else(|| "'${' without '}'".to_owned())?;
        let (name, default) = match inner[..end].split_once(':') {
            Some((name, default)) => (name, Some(default)),
            None => (&inner[..end], None),
        };
        match (environment.get(name), default) {
            (Some(value), _) => out.push_str(value),
            (None, Some(default)) => out.push_str(default),
            (None, None) => {
                return Err(format!("the environment variable {name} is not set, and no default is given"));
            }
        }
        rest = &inner[end + 1..];
    }
    out.push_str(rest);
    Ok(out)
}

/// Builds the error for an invalid setting. `value` may be just the offending part.
fn invalid(values: &Values, name: &'static str, value: &str, reason: String) -> ConfigError {
    ConfigError::Invalid {
        origin: values[name].1.clone(),
        name: name.to_owned(),
        value: shown(name, value).to_owned(),
        reason,
    }
}
