//! Client settings shared by all commands. Their sources, in order of precedence:
//!
//! ```text
//! flag > -X key=value > --command-config or --profile > ALLUVIUM_* variable > ALLUVIUM_COMMAND_CONFIG
//!      > ALLUVIUM_PROFILE > ./alluvium.toml > selected profile > user's config > /etc/alluvium/alluvium.toml > default
//! ```
//! In a file they go in the `[client]` table; the rest of the file configures the server. `sources` decides which of the
//! sources apply.

mod layer;
mod sources;

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use alluvium_client::{
    failure::{Exit, Failure},
    sasl::Credentials,
};
use alluvium_config::{
    BROKERS, CA, CERTIFICATE, CLIENT_ID, CLIENT_SETTINGS, COLOR, ClientSetting, MECHANISM, OUTPUT, PASSWORD,
    SECURITY, TIMEOUT, TOKEN, USER, client_text, toml_error,
};
use alluvium_formats::time::parse_duration;
use alluvium_security::{
    sasl::{Mechanism, tokens::Tokens},
    tls::{ClientTls, Pem},
};
use log_store::config::closest;
use replication::metadata::access::{Scram, Secret};

use self::sources::Sources;
pub use self::sources::{COMMAND_CONFIG_VARIABLE, PROFILE_VARIABLE, ProfileUse};
pub(crate) use self::{
    layer::{Layer, SECURITY_KEYS, is_secret},
    sources::{NO_PROFILE, are_among},
};
use crate::terminal::{
    notice::warn,
    output::{ColorChoice, OutputMode},
};

/// Global flags, as given.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// How to print results [default: table]
    #[arg(short = 'O', long, global = true, value_enum, value_name = "MODE")]
    pub output: Option<OutputMode>,
    /// Bootstrap brokers, as comma-separated HOST:PORT [default: 127.0.0.1:9092]
    #[arg(short = 'B', long, alias = "bootstrap-server", global = true, value_name = "HOST:PORT,..")]
    pub brokers: Option<String>,
    /// The profile to connect with, or none [default: the one that `profile use` selected]
    #[arg(long, global = true, value_name = "NAME")]
    pub profile: Option<String>,
    /// A Java or librdkafka client.properties with the address, TLS and SASL settings
    #[arg(long, global = true, value_name = "FILE")]
    pub command_config: Option<PathBuf>,
    /// Request timeout, such as 500ms or 10s [default: 4s]
    #[arg(long, global = true, value_name = "DURATION")]
    pub timeout: Option<String>,
    /// Client ID sent to brokers [default: alluvium-cli]
    #[arg(long, global = true, value_name = "ID")]
    pub client_id: Option<String>,
    /// When to use colour [default: auto]
    #[arg(long, global = true, value_enum, value_name = "WHEN")]
    pub color: Option<ColorChoice>,
    /// With -O csv: put ' before cells that a spreadsheet would run as formulas
    #[arg(long, global = true, env = "ALLUVIUM_ESCAPE_FORMULAS", hide_env = true, value_parser = clap::builder::BoolishValueParser::new())]
    pub escape_formulas: bool,
    /// A client setting: brokers, output, color, timeout, client-id, security, ca, certificate, user, password,
    /// token, mechanism (or Kafka's name for it)
    #[arg(short = 'X', global = true, value_name = "KEY=VALUE")]
    pub setting: Vec<String>,
}

/// The effective client settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Bootstrap broker addresses.
    pub brokers: Vec<String>,
    pub output: OutputMode,
    pub color: ColorChoice,
    /// Request timeout.
    pub timeout_ms: u64,
    /// Whether the timeout was set by the `--timeout` flag.
    pub has_timeout_flag: bool,
    pub client_id: String,
    /// `None` for plaintext connections.
    pub tls: Option<ClientTls>,
    /// SASL credentials.
    pub credentials: Option<Credentials>,
    /// The TLS and SASL settings that are set, as environment variables for child `alluvium` processes.
    pub security_variables: Vec<(&'static str, Secret)>,
    /// The variables that make `alluvium` in a user's script choose the same profile or properties. They hold no secret.
    pub source_variables: Vec<(&'static str, String)>,
    pub profile: ProfileUse,
    /// What the user should know about the sources. Shell completion does not print them.
    pub warnings: Vec<String>,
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
            source_variables: Vec::new(),
            profile: ProfileUse::None,
            warnings: Vec::new(),
        }
    }
}

impl Settings {
    /// Gathers the settings from flags, environment, properties, profiles and files.
    ///
    /// Fails on an unknown key or malformed value; the error names its source.
    pub fn gather(
        flags: &GlobalArgs,
        env: &dyn Fn(&str) -> Option<String>,
        files: &[PathBuf],
    ) -> Result<Self, Failure> {
        let Sources { layers, profile, variables, warnings } = Sources::gather(flags, env, files)?;
        let mut settings = Self::of(&layers).map_err(|failure| match &profile {
            ProfileUse::InUse(name) if failure.item == Mechanism::OauthBearer.name() => {
                failure.hint(format!("a login goes only to the addresses of profile '{name}': leave out -B"))
            }
            _ => failure,
        })?;

        settings.has_timeout_flag = flags.timeout.is_some();
        settings.source_variables = variables;
        settings.profile = profile;
        settings.warnings.extend(warnings);
        Ok(settings)
    }

    /// Like `gather`, for a connection that does not authenticate.
    pub(crate) fn gather_anonymous(
        flags: &GlobalArgs,
        env: &dyn Fn(&str) -> Option<String>,
        files: &[PathBuf],
    ) -> Result<Self, Failure> {
        let Sources { mut layers, profile, .. } = Sources::gather(flags, env, files)?;
        for layer in &mut layers {
            layer.remove(&[&USER, &PASSWORD, &TOKEN, &MECHANISM]);
            if let Some(given) = layer.get(&SECURITY).cloned() {
                layer.set(&SECURITY, given.origin, given.value.to_ascii_uppercase().replace("SASL_", ""));
            }
        }
        Ok(Self { profile, ..Self::of(&layers)? })
    }

    pub(crate) fn uses_login(&self) -> bool {
        let has_tokens = self.credentials.as_ref().is_some_and(|credentials| credentials.tokens.is_some());
        has_tokens && matches!(self.profile, ProfileUse::InUse(_))
    }

    /// The token to authenticate with now, if the mechanism is OAUTHBEARER.
    pub(crate) async fn current_token(&self) -> Result<Option<String>, Failure> {
        let token = match &self.credentials {
            Some(Credentials { tokens: Some(tokens), .. }) => {
                let unavailable =
                    |reason| Failure::local(Exit::Denied, "SASL_AUTHENTICATION_FAILED", "token", reason);
                tokens.current().await.map_err(unavailable)?
            }
            Some(Credentials { mechanism: Mechanism::OauthBearer, secret, .. }) => secret.clone(),
            _ => return Ok(None),
        };
        Ok(Some(String::from_utf8_lossy(&token.0).into_owned()))
    }

    /// The settings of a command that connects to no cluster, which a broken profile must not stop.
    pub fn gather_local(
        flags: &GlobalArgs,
        env: &dyn Fn(&str) -> Option<String>,
        files: &[PathBuf],
    ) -> Result<Self, Failure> {
        let mut layers = vec![Layer::of_flags(flags)?, Layer::of_variables(env)];
        for file in files {
            layers.push(Layer::of_toml(file)?);
        }

        for layer in &mut layers {
            layer.remove(&SECURITY_KEYS);
        }
        Self::of(&layers)
    }

    /// Takes each setting from the first layer that has it.
    pub(crate) fn of(layers: &[Layer]) -> Result<Self, Failure> {
        let find = |key: &ClientSetting| {
            let given = layers.iter().find_map(|layer| layer.get(key))?;
            Some((given.origin.clone(), given.value.clone()))
        };

        let mut settings = Self::default();
        if let Some((origin, value)) = find(&BROKERS) {
            settings.brokers = parse_brokers(&value)
                .map_err(|reason| Failure::usage(&origin, format!("{origin}: {reason}")))?;
        }
        if let Some((origin, value)) = find(&OUTPUT) {
            settings.output = parse_value(&value, &origin)?;
        }
        if let Some((origin, value)) = find(&COLOR) {
            settings.color = parse_value(&value, &origin)?;
        }
        if let Some((origin, value)) = find(&TIMEOUT) {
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
        if let Some((_, value)) = find(&CLIENT_ID) {
            settings.client_id = value;
        }
        for key in SECURITY_KEYS {
            let given = find(key).filter(|(_, value)| !value.is_empty());
            settings.security_variables.extend(given.map(|(_, value)| (key.variable, Secret(value.into()))));
        }
        let tokens = layers.iter().find_map(|layer| layer.get(&MECHANISM)?.tokens.clone());
        (settings.tls, settings.credentials) =
            security(|key| find(key).filter(|(_, value)| !value.is_empty()), tokens)?;

        for pem in settings.tls.iter().flat_map(|tls| &tls.own) {
            if let Pem::File(path) = pem
                && let Some(warning) = exposure(path)
                && fs::read_to_string(path).is_ok_and(|text| text.contains("PRIVATE KEY"))
            {
                settings.warnings.push(warning);
            }
        }
        Ok(settings)
    }
}

/// The warning for a file with a secret, if every user of the machine may read it.
pub(crate) fn exposure(path: &Path) -> Option<String> {
    const READABLE_BY_OTHERS: u32 = 0o004;

    let metadata = fs::metadata(path).ok()?;
    let is_exposed = metadata.is_file() && metadata.permissions().mode() & READABLE_BY_OTHERS != 0;
    let name = path.display();
    is_exposed.then(|| format!("{name} holds a secret, and other users can read it: chmod 600 {name}"))
}

/// Resolves the TLS and SASL settings. If `security` is unset, certificates imply TLS, and a user or token implies
/// SASL.
fn security(
    find: impl Fn(&ClientSetting) -> Option<(String, String)>,
    tokens: Option<Tokens>,
) -> Result<(Option<ClientTls>, Option<Credentials>), Failure> {
    let value = |key| find(key).map(|(_, value)| value);
    let invalid = |origin: &str, reason: &str| Failure::usage(origin, format!("{origin}: {reason}"));
    let [trusted, own] = [&CA, &CERTIFICATE].map(|key| pems(key, &value(key).unwrap_or_default()));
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
    let tokens = tokens.filter(|_| mechanism == Mechanism::OauthBearer && value(&TOKEN).is_none());
    let (user, secret) = match mechanism {
        _ if !has_sasl => return Ok((has_tls.then_some(tls), None)),
        Mechanism::OauthBearer if tokens.is_some() => (String::new(), String::new()),
        Mechanism::OauthBearer => (String::new(), needed(&TOKEN)?),
        Mechanism::Plain | Mechanism::Scram(_) => (needed(&USER)?, needed(&PASSWORD)?),
    };
    Ok((has_tls.then_some(tls), Some(Credentials { mechanism, user, secret: Secret(secret.into()), tokens })))
}

/// Whether an item of `ca` or `certificate` is PEM text instead of a path.
pub(crate) fn is_inline_pem(item: &str) -> bool {
    item.contains("-----BEGIN ")
}

/// Splits a comma-separated list of paths and PEM texts.
fn pems(key: &ClientSetting, list: &str) -> Vec<Pem> {
    let mut pems = Vec::new();
    for item in list.split(',').map(str::trim) {
        if is_inline_pem(item) {
            pems.push(Pem::Text { name: key.name.to_owned(), text: Secret(format!("{item}\n").into()) });
        } else if !item.is_empty() {
            pems.push(Pem::File(item.into()));
        }
    }
    pems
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
pub(crate) fn parse_brokers(text: &str) -> Result<Vec<String>, String> {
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
    if brokers.is_empty() {
        return Err("no broker was specified".to_owned());
    }
    Ok(brokers)
}

pub(crate) fn known(key: &str, origin: &str) -> Result<&'static ClientSetting, Failure> {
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
fn read_client_table(file: &Path) -> Result<Vec<(&'static ClientSetting, String)>, Failure> {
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
    parse_client_table(&name, &text)
}

/// `name` is that of the file.
fn parse_client_table(name: &str, text: &str) -> Result<Vec<(&'static ClientSetting, String)>, Failure> {
    let document: toml::Table = text
        .parse()
        .map_err(|error| Failure::usage(name, format!("{name}: {}", toml_error(text, &error))))?;
    let Some(table) = document.get("client") else { return Ok(Vec::new()) };
    let table =
        table.as_table().ok_or_else(|| Failure::usage(name, format!("{name}: 'client' is not a table")))?;
    table
        .iter()
        .map(|(key, value)| {
            let key = known(key, name)?;
            let value = match value {
                toml::Value::String(text) => text.clone(),
                toml::Value::Array(items) => {
                    items.iter().filter_map(toml::Value::as_str).collect::<Vec<_>>().join(",")
                }
                other => other.to_string(),
            };
            Ok((key, value))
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
            warn: crate::terminal::notice::warn,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::output::fixed_env;

    #[test]
    fn utf16_and_properties_files_are_accepted() {
        let text = "\u{feff}[client]\r\nbrokers = \"file:1\"\r\n";
        #[expect(clippy::little_endian_bytes, reason = "Windows saves UTF-16 this way")]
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
