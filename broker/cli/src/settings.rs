//! Client settings shared by all commands. Their sources, in order of precedence:
//!
//! ```text
//! flag > -X key=value > ALLUVIUM_* variable > ./alluvium.toml > user's config > /etc/alluvium/alluvium.toml > default
//! ```
//! In a file they go in the `[client]` table; the rest of the file configures the server.

use std::path::{Path, PathBuf};

use alluvium_client::{failure::Failure, sasl::Credentials};
use alluvium_config::{
    BROKERS, CA, CERTIFICATE, CLIENT_ID, CLIENT_SETTINGS, COLOR, ClientSetting, MECHANISM, OUTPUT, PASSWORD,
    SECURITY, TIMEOUT, TOKEN, USER, client_text, toml_error,
};
use alluvium_formats::time::parse_duration;
use alluvium_security::{
    sasl::Mechanism,
    tls::{ClientTls, Pem},
};
use log_store::config::closest;
use replication::metadata::access::{Scram, Secret};

use crate::{
    notice::warn,
    output::{ColorChoice, OutputMode},
};

/// Global flags, as given.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalArgs {
    /// How to print results [default: table]
    #[arg(short = 'O', long, global = true, value_enum, value_name = "MODE")]
    pub(crate) output: Option<OutputMode>,
    /// Bootstrap brokers, as comma-separated HOST:PORT [default: 127.0.0.1:9092]
    #[arg(short = 'B', long, alias = "bootstrap-server", global = true, value_name = "HOST:PORT,..")]
    pub(crate) brokers: Option<String>,
    /// Request timeout, such as 500ms or 10s [default: 4s]
    #[arg(long, global = true, value_name = "DURATION")]
    pub(crate) timeout: Option<String>,
    /// Client ID sent to brokers [default: alluvium-cli]
    #[arg(long, global = true, value_name = "ID")]
    pub(crate) client_id: Option<String>,
    /// When to use colour [default: auto]
    #[arg(long, global = true, value_enum, value_name = "WHEN")]
    pub(crate) color: Option<ColorChoice>,
    /// With -O csv: put ' before cells that a spreadsheet would run as formulas
    #[arg(long, global = true, env = "ALLUVIUM_ESCAPE_FORMULAS", hide_env = true, value_parser = clap::builder::BoolishValueParser::new())]
    pub(crate) escape_formulas: bool,
    /// A client setting: brokers, output, color, timeout, client-id, security, ca, certificate, user, password,
    /// token, mechanism (or Kafka's name for it)
    #[arg(short = 'X', global = true, value_name = "KEY=VALUE")]
    pub(crate) setting: Vec<String>,
}

/// The effective client settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Settings {
    /// Bootstrap broker addresses.
    pub(crate) brokers: Vec<String>,
    pub(crate) output: OutputMode,
    pub(crate) color: ColorChoice,
    /// Request timeout.
    pub(crate) timeout_ms: u64,
    /// Whether the timeout was set by the `--timeout` flag.
    pub(crate) has_timeout_flag: bool,
    pub(crate) client_id: String,
    /// `None` for plaintext connections.
    pub(crate) tls: Option<ClientTls>,
    /// SASL credentials.
    pub(crate) credentials: Option<Credentials>,
    /// The TLS and SASL settings as environment variables, to pass to child `alluvium` processes.
    pub(crate) security_variables: Vec<(&'static str, Secret)>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            brokers: vec!["127.0.0.1:9092".to_owned()],
            output: OutputMode::Table,
            color: ColorChoice::Auto,
            timeout_ms: 4_000,
            has_timeout_flag: false,
            client_id: "alluvium-cli".to_owned(),
            tls: None,
            credentials: None,
            security_variables: Vec::new(),
        }
    }
}

impl Settings {
    /// Gathers the settings from flags, environment and files.
    ///
    /// Fails on an unknown key or malformed value; the error names its source.
    pub(crate) fn gather(
        flags: &GlobalArgs,
        env: &dyn Fn(&str) -> Option<String>,
        files: &[PathBuf],
    ) -> Result<Self, Failure> {
        let mut given = Vec::new();
        for setting in &flags.setting {
            let (key, value) = setting
                .split_once('=')
                .ok_or_else(|| Failure::usage("-X", format!("-X {setting}: not KEY=VALUE")))?;
            // Keep the value out of the error message: it may be a password.
            given.push((known(key, &format!("-X {key}"))?.name, value.to_owned()));
        }
        let tables = files.iter().map(|file| read_client_table(file)).collect::<Result<Vec<_>, _>>()?;
        let find = |key: &ClientSetting, flag: Option<String>| -> Option<(String, String)> {
            let long = format!("--{}", key.name);
            flag.map(|value| (long, value))
                .or_else(|| {
                    let last = given.iter().rev().find(|(name, _)| *name == key.name)?;
                    Some((format!("-X {}", key.name), last.1.clone()))
                })
                .or_else(|| {
                    [Some(key.variable), key.variable_alias]
                        .into_iter()
                        .flatten()
                        .find_map(|name| env(name).map(|value| (name.to_owned(), value)))
                })
                .or_else(|| {
                    tables.iter().zip(files).find_map(|(table, file)| {
                        let value = table.iter().find(|(name, _)| *name == key.name)?;
                        Some((format!("{}: client.{}", file.display(), key.name), value.1.clone()))
                    })
                })
        };
        let mut settings = Self { has_timeout_flag: flags.timeout.is_some(), ..Self::default() };
        if let Some((origin, value)) = find(&BROKERS, flags.brokers.clone()) {
            settings.brokers = parse_brokers(&value)
                .map_err(|reason| Failure::usage(&origin, format!("{origin}: {reason}")))?;
        }
        if let Some((origin, value)) = find(&OUTPUT, flags.output.map(value_name)) {
            settings.output = parse_value(&value, &origin)?;
        }
        if let Some((origin, value)) = find(&COLOR, flags.color.map(value_name)) {
            settings.color = parse_value(&value, &origin)?;
        }
        if let Some((origin, value)) = find(&TIMEOUT, flags.timeout.clone()) {
            settings.timeout_ms = value
                .parse()
                .ok()
                .or_else(|| parse_duration(&value).and_then(|millis| u64::try_from(millis).ok()))
                .filter(|millis| *millis > 0)
                .ok_or_else(|| {
                    Failure::usage(&origin, format!("{origin}: '{value}' is not a valid duration"))
                        .hint("a number with a unit: 500ms, 10s, 1m")
                })?;
        }
        if let Some((_, value)) = find(&CLIENT_ID, flags.client_id.clone()) {
            settings.client_id = value;
        }
        for key in [&SECURITY, &CA, &CERTIFICATE, &USER, &PASSWORD, &TOKEN, &MECHANISM] {
            let given = find(key, None).filter(|(_, value)| !value.is_empty());
            settings.security_variables.extend(given.map(|(_, value)| (key.variable, Secret(value.into()))));
        }
        (settings.tls, settings.credentials) =
            security(|key| find(key, None).filter(|(_, value)| !value.is_empty()))?;
        Ok(settings)
    }
}

/// Resolves the TLS and SASL settings. If `security` is unset, certificates imply TLS, and a user or token implies
/// SASL.
fn security(
    find: impl Fn(&ClientSetting) -> Option<(String, String)>,
) -> Result<(Option<ClientTls>, Option<Credentials>), Failure> {
    let value = |key| find(key).map(|(_, value)| value);
    let invalid = |origin: &str, reason: &str| Failure::usage(origin, format!("{origin}: {reason}"));
    let [trusted, own] = [&CA, &CERTIFICATE].map(|key| paths(&value(key).unwrap_or_default()));
    let tls = ClientTls { trusted, own };
    let (has_tls, has_sasl) = match find(&SECURITY) {
        None => (tls != ClientTls::default(), value(&USER).or(value(&TOKEN)).is_some()),
        Some((origin, protocol)) => match protocol.to_ascii_uppercase().as_str() {
            known @ ("PLAINTEXT" | "SSL" | "SASL_PLAINTEXT" | "SASL_SSL") => {
                (known.ends_with("SSL"), known.starts_with("SASL"))
            }
            _ => return Err(invalid(&origin, "expected PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL")),
        },
    };
    let mechanism = match find(&MECHANISM) {
        Some((origin, name)) => Mechanism::parse(&name).map_err(|reason| invalid(&origin, &reason))?,
        None if value(&TOKEN).is_some() => Mechanism::OauthBearer,
        None => Mechanism::Scram(Scram::Sha256),
    };
    let needed = |key: &'static ClientSetting| {
        value(key)
            .ok_or_else(|| invalid(mechanism.name(), &format!("needs {} or -X {}", key.variable, key.name)))
    };
    let (user, secret) = match mechanism {
        _ if !has_sasl => return Ok((has_tls.then_some(tls), None)),
        Mechanism::OauthBearer => (String::new(), needed(&TOKEN)?),
        Mechanism::Plain | Mechanism::Scram(_) => (needed(&USER)?, needed(&PASSWORD)?),
    };
    Ok((has_tls.then_some(tls), Some(Credentials { mechanism, user, secret: Secret(secret.into()) })))
}

/// Splits a comma-separated list of paths.
fn paths(text: &str) -> Vec<Pem> {
    text.split(',')
        .map(str::trim)
        .filter(|path| !path.is_empty())
        .map(|path| Pem::File(path.into()))
        .collect()
}

fn value_name<T: clap::ValueEnum>(value: T) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn parse_value<T: clap::ValueEnum>(value: &str, origin: &str) -> Result<T, Failure> {
    T::from_str(value, false).map_err(|_| {
        let choices: Vec<String> = T::value_variants()
            .iter()
            .filter_map(|variant| variant.to_possible_value().map(|value| value.get_name().to_owned()))
            .collect();
        Failure::usage(origin, format!("{origin}: '{value}' is not one of {}", choices.join(", ")))
    })
}

/// Parses `HOST:PORT,HOST:PORT`. The port defaults to 9092.
pub(super) fn parse_brokers(text: &str) -> Result<Vec<String>, String> {
    let mut brokers = Vec::new();
    for broker in text.split(',').map(str::trim).filter(|broker| !broker.is_empty()) {
        let (host, port) = match broker.rsplit_once(':') {
            Some((host, port)) if !host.ends_with(':') => (host, port),
            _ => (broker, "9092"),
        };
        let bracketed = host.starts_with('[') && host.ends_with(']');
        if host.is_empty()
            || (host.contains(':') && !bracketed)
            || port.parse::<u16>().ok().is_none_or(|port| port == 0)
        {
            return Err(format!("'{broker}' is not HOST:PORT"));
        }
        brokers.push(format!("{host}:{port}"));
    }
    match brokers.is_empty() {
        true => Err("no broker was specified".to_owned()),
        false => Ok(brokers),
    }
}

fn known(key: &str, origin: &str) -> Result<&'static ClientSetting, Failure> {
    CLIENT_SETTINGS.into_iter().find(|known| known.name == key || known.alias == key).ok_or_else(|| {
        let failure = Failure::usage(key, format!("{origin}: unknown setting '{key}'"));
        let names = CLIENT_SETTINGS.iter().flat_map(|key| [key.name, key.alias]);
        match closest(key, names) {
            Some(name) => failure.hint(format!("did you mean '{name}'?")),
            None => failure.hint(format!("one of {}", CLIENT_SETTINGS.map(|key| key.name).join(", "))),
        }
    })
}

/// Reads the `[client]` table from a default configuration file. Empty if the file or the table is missing.
fn read_client_table(file: &Path) -> Result<Vec<(&'static str, String)>, Failure> {
    use std::io::ErrorKind;
    let name = file.display().to_string();
    let warn_ignored = |reason: &dyn std::fmt::Display| warn(format!("{name} is ignored: {reason}"));
    let bytes = match std::fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        Err(error) => {
            // The file also holds server settings, so perhaps only the server's OS user may read it. Warn and continue
            // without the file.
            warn_ignored(&error);
            return Ok(Vec::new());
        }
    };
    let text = match client_text(&bytes) {
        Ok(text) => text,
        Err(reason) => {
            warn_ignored(&reason);
            return Ok(Vec::new());
        }
    };
    let document: toml::Table = text
        .parse()
        .map_err(|error| Failure::usage(&name, format!("{name}: {}", toml_error(&text, &error))))?;
    let Some(table) = document.get("client") else { return Ok(Vec::new()) };
    let table =
        table.as_table().ok_or_else(|| Failure::usage(&name, format!("{name}: 'client' is not a table")))?;
    table
        .iter()
        .map(|(key, value)| {
            let key = known(key, &name)?;
            let value = match value {
                toml::Value::String(text) => text.clone(),
                toml::Value::Array(items) => {
                    items.iter().filter_map(toml::Value::as_str).collect::<Vec<_>>().join(",")
                }
                other => other.to_string(),
            };
            Ok((key.name, value))
        })
        .collect()
}

impl From<&Settings> for alluvium_client::Options {
    fn from(settings: &Settings) -> Self {
        let Settings { brokers, timeout_ms, client_id, tls, credentials, .. } = settings.clone();
        Self {
            brokers,
            timeout_ms,
            client_id,
            tls,
            credentials,
            max_response_bytes: 1 << 30,
            warn: super::notice::warn,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::output::fixed_env, *};

    #[test]
    fn utf16_and_properties_files_are_accepted() {
        let text = "\u{feff}[client]\r\nbrokers = \"file:1\"\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let kafkas = b"process.roles=broker\nlisteners=PLAINTEXT://:9092\n".to_vec();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("alluvium.toml");
        for (bytes, broker) in [(utf16, "file:1"), (kafkas, "127.0.0.1:9092")] {
            std::fs::write(&path, bytes).unwrap();
            let settings =
                Settings::gather(&GlobalArgs::default(), &fixed_env(&[]), std::slice::from_ref(&path));
            assert_eq!(settings.unwrap().brokers, [broker]);
        }
    }

    fn gather(flags: &[&str], env: &[(&str, &str)], file: Option<&str>) -> Result<Settings, Failure> {
        #[derive(clap::Parser)]
        struct Only {
            #[command(flatten)]
            global: GlobalArgs,
        }
        let only = <Only as clap::Parser>::try_parse_from(["alluvium"].iter().chain(flags)).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("alluvium.toml");
        if let Some(text) = file {
            std::fs::write(&path, text).unwrap();
        }
        Settings::gather(&only.global, &fixed_env(env), &[path])
    }

    #[test]
    fn precedence() {
        let file = Some("[client]\nbrokers = \"file:1\"\n[log]\nx = 1\n");
        let env = [("ALLUVIUM_BROKERS", "env:1")];
        let brokers = |settings: Result<Settings, Failure>| settings.unwrap().brokers.join(",");
        assert_eq!(brokers(gather(&[], &[], None)), "127.0.0.1:9092");
        assert_eq!(brokers(gather(&[], &[], file)), "file:1");
        assert_eq!(brokers(gather(&[], &env, file)), "env:1");
        assert_eq!(brokers(gather(&["-X", "brokers=x:1"], &env, file)), "x:1");
        assert_eq!(
            brokers(gather(&["-X", "bootstrap.servers=x:1", "-B", "a:1,b"], &env, file)),
            "a:1,b:9092"
        );
        assert_eq!(brokers(gather(&["--bootstrap-server", "[::1]:7"], &[], None)), "[::1]:7");
        assert_eq!(brokers(gather(&[], &[("ALLUVIUM_BOOTSTRAP_SERVER", "env:2")], None)), "env:2");
    }

    #[test]
    fn defaults_are_those_of_the_table() {
        let file: String = CLIENT_SETTINGS
            .iter()
            .map(|setting| format!("{:?} = {:?}\n", setting.name, setting.default))
            .collect();
        assert_eq!(gather(&[], &[], Some(&format!("[client]\n{file}"))).unwrap(), Settings::default());
        assert_eq!(gather(&[], &[], None).unwrap(), Settings::default());
    }

    #[test]
    fn server_settings_and_unreadable_files_are_ignored() {
        let file = Some("log.retention.hours = 24\n[client]\nbrokers = \"file:1\"\n");
        assert_eq!(gather(&[], &[], file).unwrap().brokers, ["file:1"]);
        let only = GlobalArgs::default();
        let directory = tempfile::tempdir().unwrap();
        let through_a_file = Path::new("/dev/null/.config/alluvium/alluvium.toml").to_owned();
        for path in [directory.path().to_owned(), through_a_file] {
            assert_eq!(Settings::gather(&only, &fixed_env(&[]), &[path]).unwrap(), Settings::default());
        }
    }

    #[test]
    fn errors_name_the_source() {
        for (flags, env, file, what) in [
            (&["-X", "brokesr=x"][..], &[][..], None, "-X brokesr: unknown"),
            (&["-X", "brokers"], &[], None, "KEY=VALUE"),
            (&[], &[("ALLUVIUM_OUTPUT", "yaml")], None, "ALLUVIUM_OUTPUT"),
            (&[], &[], Some("[client]\nbroker = 'x'"), "alluvium.toml: unknown setting 'broker'"),
            (&[], &[], Some("[client"), "alluvium.toml"),
            (&["--timeout", "fast"], &[], None, "--timeout: 'fast'"),
            (&["-B", "a:b"], &[], None, "'a:b' is not HOST:PORT"),
        ] {
            let failure = gather(flags, env, file).unwrap_err();
            assert!(failure.message.contains(what), "{what}: {}", failure.message);
            assert_eq!(failure.exit(), alluvium_client::failure::Exit::Usage);
        }
        assert!(gather(&["-X", "brokesr=x"], &[], None).unwrap_err().hint.unwrap().contains("'brokers'"));
    }
}
