//! Client settings shared by all commands. Their sources, in order of precedence:
//!
//! ```text
//! flag > -X key=value > --command-config or --profile > ALLUVIUM_* variable > ALLUVIUM_COMMAND_CONFIG
//!      > ALLUVIUM_PROFILE > ./alluvium.toml > selected profile > user's config > /etc/alluvium/alluvium.toml > default
//! ```
//! In a file they go in the `[client]` table; the rest of the file configures the server. A *profile* is a saved set of
//! settings, and a `Layer` holds the settings of one source. `sources` decides which of the sources apply.

mod client_table;
mod layer;
mod security;
mod sources;

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use alluvium_cli_terminal::{
    notice::warn,
    output::{ColorChoice, OutputMode},
};
use alluvium_client::{
    failure::{Exit, Failure},
    sasl::Credentials,
};
use alluvium_config::{
    BROKERS, CLIENT_ID, CLIENT_SETTINGS, COLOR, ClientSetting, MECHANISM, OUTPUT, PASSWORD, SECURITY,
    TIMEOUT, TOKEN, USER,
};
use alluvium_formats::time::parse_duration;
use alluvium_security::{
    sasl::Mechanism,
    tls::{ClientTls, Pem},
};
use log_store::config::closest;
use metadata::access::Secret;

pub use self::sources::{COMMAND_CONFIG_VARIABLE, PROFILE_VARIABLE, ProfileUse};
use self::{layer::Given, security::Security, sources::Sources};
pub use self::{
    layer::{Layer, SECURITY_KEYS, is_secret},
    security::is_inline_pem,
    sources::{NO_PROFILE, are_among},
};

const DEFAULT_PORT: &str = "9092";
const MAX_RESPONSE_BYTES: usize = 1 << 30;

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
        // A failure that names OAUTHBEARER means that there is no token.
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
    pub fn gather_anonymous(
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

    /// Whether the command authenticates with the tokens that `alluvium login` stored for the profile.
    pub fn uses_login(&self) -> bool {
        let has_tokens = self.credentials.as_ref().is_some_and(|credentials| credentials.tokens.is_some());
        has_tokens && matches!(self.profile, ProfileUse::InUse(_))
    }

    /// The token to authenticate with now, if the mechanism is OAUTHBEARER.
    pub async fn current_token(&self) -> Result<Option<String>, Failure> {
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
    pub fn of(layers: &[Layer]) -> Result<Self, Failure> {
        let mut settings = Self::default();
        if let Some(given) = Given::find(layers, &BROKERS) {
            settings.brokers = parse_brokers(&given.value).map_err(|reason| given.invalid(&reason))?;
        }
        if let Some(given) = Given::find(layers, &OUTPUT) {
            settings.output = parse_choice(given)?;
        }
        if let Some(given) = Given::find(layers, &COLOR) {
            settings.color = parse_choice(given)?;
        }
        if let Some(given) = Given::find(layers, &TIMEOUT) {
            settings.timeout_ms = parse_timeout_ms(given)?;
        }
        if let Some(given) = Given::find(layers, &CLIENT_ID) {
            settings.client_id.clone_from(&given.value);
        }

        for key in SECURITY_KEYS {
            if let Some(given) = security::find(layers, key) {
                settings.security_variables.push((key.variable, Secret(given.value.clone().into())));
            }
        }

        let Security { tls, credentials } = Security::of(layers)?;
        let warnings = tls.iter().flat_map(|tls| &tls.own).filter_map(exposure_of_key).collect();
        Ok(Self { tls, credentials, warnings, ..settings })
    }
}

/// The warning for a file with a secret, if every user of the machine may read it.
pub fn exposure(path: &Path) -> Option<String> {
    const READABLE_BY_OTHERS: u32 = 0o004;

    let metadata = fs::metadata(path).ok()?;
    let is_exposed = metadata.is_file() && metadata.permissions().mode() & READABLE_BY_OTHERS != 0;
    let name = path.display();
    is_exposed.then(|| format!("{name} holds a secret, and other users can read it: chmod 600 {name}"))
}

/// The warning for a file with a private key that other users can read.
fn exposure_of_key(pem: &Pem) -> Option<String> {
    let Pem::File(path) = pem else { return None };
    let warning = exposure(path)?;

    let has_key = fs::read_to_string(path).is_ok_and(|text| text.contains("PRIVATE KEY"));
    has_key.then_some(warning)
}

/// The name of a choice on the command line.
fn value_name<T: clap::ValueEnum>(value: T) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn parse_choice<T: clap::ValueEnum>(given: &Given) -> Result<T, Failure> {
    T::from_str(&given.value, false).map_err(|_| {
        let choices: Vec<String> = T::value_variants().iter().cloned().map(value_name).collect();
        given.invalid(&format!("'{}' is not one of {}", given.value, choices.join(", ")))
    })
}

/// Parses a positive duration. A number without a unit means milliseconds.
fn parse_timeout_ms(given: &Given) -> Result<u64, Failure> {
    let text = &given.value;
    let millis = text.parse().ok().or_else(|| u64::try_from(parse_duration(text)?).ok());

    millis.filter(|millis| *millis > 0).ok_or_else(|| {
        given
            .invalid(&format!("'{text}' is not a valid duration"))
            .hint("a number with a unit: 500ms, 10s, 1m")
    })
}

/// Parses `HOST:PORT,HOST:PORT`. The port defaults to 9092.
pub fn parse_brokers(text: &str) -> Result<Vec<String>, String> {
    let items = text.split(',').map(str::trim).filter(|broker| !broker.is_empty());
    let brokers: Vec<String> = items.map(parse_broker).collect::<Result<_, _>>()?;

    if brokers.is_empty() {
        return Err("no broker was specified".to_owned());
    }
    Ok(brokers)
}

fn parse_broker(broker: &str) -> Result<String, String> {
    let (host, port) = match broker.rsplit_once(':') {
        Some((host, port)) if !host.ends_with(':') => (host, port),
        _ => (broker, DEFAULT_PORT),
    };

    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    let is_valid_host = !host.is_empty() && (is_bracketed || !host.contains(':'));
    let is_valid_port = port.parse::<u16>().is_ok_and(|port| port != 0);
    if !is_valid_host || !is_valid_port {
        return Err(format!("'{broker}' is not HOST:PORT"));
    }
    Ok(format!("{host}:{port}"))
}

/// Looks up a client setting by its name or its alias. `origin` is for the error message.
pub fn known(key: &str, origin: &str) -> Result<&'static ClientSetting, Failure> {
    CLIENT_SETTINGS.into_iter().find(|known| known.name == key || known.alias == key).ok_or_else(|| {
        let failure = Failure::usage(key, format!("{origin}: unknown setting '{key}'"));
        let names = CLIENT_SETTINGS.iter().flat_map(|key| [key.name, key.alias]);
        match closest(key, names) {
            Some(name) => failure.hint(format!("did you mean '{name}'?")),
            None => failure.hint(format!("one of {}", CLIENT_SETTINGS.map(|key| key.name).join(", "))),
        }
    })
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
            max_response_bytes: MAX_RESPONSE_BYTES,
            warn,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let settings = Settings::gather(&GlobalArgs::default(), &|_| None, std::slice::from_ref(&path));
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
        let variable =
            |name: &str| env.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        Settings::gather(&only.global, &variable, &[path])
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
            assert_eq!(Settings::gather(&only, &|_| None, &[path]).unwrap(), Settings::default());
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
