//! Reads a Java or librdkafka `client.properties`, for a mirror or for a command's own connection.
//!
//! In both cases, the properties are converted to the settings that a mirror has (`SETTING_NAMES`). For a mirror, the PEM
//! files that they name are read here, because a broker opens no file for a client. A private key goes only to
//! `ssl.keystore.key`, which the broker's responses hide. No message quotes a password or a key.

mod jaas;
mod login_module;
mod pem;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use alluvium_cli_terminal::notice::warn;
use alluvium_client::failure::Failure;
use alluvium_config::mirror::SETTING_NAMES;
use alluvium_formats::text_input::decode_text;
use alluvium_security::{
    sasl::tokens::{ClientCredentials, Tokens, parse_extensions},
    tls::Pem,
};
use metadata::access::Secret;

pub use self::pem::insert;
use self::{login_module::add_login, pem::add_file};
use crate::settings::exposure;

type Settings = BTreeMap<String, String>;

pub const TRUSTED: &str = "ssl.truststore.certificates";
pub const CHAIN: &str = "ssl.keystore.certificate.chain";
pub const KEY: &str = "ssl.keystore.key";
/// A command's settings keep the paths of PEM files, absolute and comma-separated: here those of the CAs.
pub const TRUSTED_FILES: &str = "ssl.truststore.location";
/// Likewise, the files of the client's own certificate and key.
pub const OWN_FILES: &str = "ssl.keystore.location";
const SUPPORTED: &str = "use PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER or a client certificate";
const CLIENT_ID: &str = "sasl.oauthbearer.client.credentials.client.id";
const CLIENT_SECRET: &str = "sasl.oauthbearer.client.credentials.client.secret";
const TOKEN_URL: &str = "sasl.oauthbearer.token.endpoint.url";
const TOKEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Who connects with the settings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Mirror,
    Command,
}

impl Purpose {
    fn subject(self) -> &'static str {
        match self {
            Self::Mirror => "a mirror",
            Self::Command => "this command",
        }
    }
}

/// Security settings that make no difference once the stores are PEM, the key is not encrypted and the mechanism is supported.
const WITHOUT_EFFECT: [&str; 8] = [
    "sasl.kerberos.service.name",
    "ssl.enabled.protocols",
    "ssl.key.password",
    "ssl.keystore.password",
    "ssl.keystore.type",
    "ssl.protocol",
    "ssl.truststore.password",
    "ssl.truststore.type",
];

/// The settings of a mirror that depend on `security.protocol`.
pub fn security_settings() -> impl Iterator<Item = &'static str> {
    SETTING_NAMES.into_iter().filter(|name| is_security_setting(name))
}

pub fn read_for_mirror(path: &Path) -> Result<Settings, Failure> {
    let file = path.display().to_string();
    let bytes = fs::read(path).map_err(|error| Failure::usage(&file, format!("{file}: {error}")))?;

    let mut warnings = Vec::new();
    let settings = decode(path, &bytes, Purpose::Mirror, &mut warnings)?;
    for warning in warnings {
        warn(warning);
    }
    Ok(settings)
}

/// Converts the contents of the file `path`.
pub fn decode(
    path: &Path,
    bytes: &[u8],
    purpose: Purpose,
    warnings: &mut Vec<String>,
) -> Result<Settings, Failure> {
    let file = path.display().to_string();
    let invalid = |reason: String| Failure::usage(&file, format!("{file}: {reason}"));
    let text = decode_text(bytes).map_err(invalid)?;
    let (settings, ignored) = convert(&text, path.parent().unwrap_or(path), purpose).map_err(invalid)?;

    warnings.extend(ignored.iter().map(|warning| format!("{file}: {warning}")));
    if settings.contains_key("sasl.password")
        || settings.contains_key(CLIENT_SECRET)
        || text.contains("PRIVATE KEY")
    {
        warnings.extend(exposure(path));
    }
    Ok(settings)
}

/// A command's tokens, if its settings name an endpoint for the client credentials grant.
pub fn tokens(settings: &Settings) -> Result<Option<Tokens>, String> {
    let value = |name: &str| settings.get(name).filter(|value| !value.is_empty()).cloned();
    let (Some(url), Some(client_id), Some(secret)) =
        (value(TOKEN_URL), value(CLIENT_ID), value(CLIENT_SECRET))
    else {
        return Ok(None);
    };

    let mut trusted = value(TRUSTED).unwrap_or_default();
    for path in value(TRUSTED_FILES).iter().flat_map(|paths| paths.split(',')) {
        trusted.push_str(&String::from_utf8_lossy(&Pem::File(path.into()).read()?));
    }

    let credentials = ClientCredentials {
        url,
        client_id,
        client_secret: Secret(secret.into()),
        scope: value("sasl.oauthbearer.scope"),
        trusted,
        timeout: TOKEN_TIMEOUT,
    };
    credentials.check_url().map_err(|reason| format!("{TOKEN_URL}: {reason}"))?;

    let extensions = parse_extensions(&value("sasl.oauthbearer.extensions").unwrap_or_default());
    let extensions = extensions.map_err(|reason| format!("sasl.oauthbearer.extensions: {reason}"))?;
    Ok(Some(Tokens::new(credentials, extensions)))
}

/// Reads the input as a `client.properties`, without opening the files that it names.
pub fn fuzz(input: &[u8]) {
    for value in decode_text(input).map(|text| parse(&text)).unwrap_or_default().values() {
        drop(add_login(&mut Settings::new(), value));
    }
}

fn is_security_setting(name: &str) -> bool {
    name.starts_with("sasl.") || name.starts_with("ssl.")
}

/// Parses the file as Java does, except for librdkafka's credentials, in which a backslash is an ordinary character.
fn parse(text: &str) -> Settings {
    let mut verbatim = Settings::new();
    let mut rest = String::new();
    for line in text.replace("\r\n", "\n").split(['\r', '\n']) {
        match line.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
            Some((name @ ("sasl.username" | "sasl.password" | "sasl.oauthbearer.client.secret"), value)) => {
                verbatim.insert(name.to_owned(), value.to_owned());
            }
            _ => rest.extend([line, "\n"]),
        }
    }

    let mut properties = alluvium_config::properties(&rest);
    properties.extend(verbatim);
    properties
}

/// Returns the settings and the warnings. `folder` is that of the file.
fn convert(text: &str, folder: &Path, purpose: Purpose) -> Result<(Settings, Vec<String>), String> {
    let properties = parse(text);
    if properties.keys().any(|name| name.starts_with(['[', '{'])) {
        return Err(
            "expected a Java or librdkafka client.properties, with lines such as security.protocol=SSL"
                .to_owned(),
        );
    }

    // A file without a protocol may hold only a new password.
    let protocol = properties.get("security.protocol").map(|protocol| protocol.to_ascii_uppercase());
    let uses = |layer: &str| protocol.as_ref().is_none_or(|protocol| protocol.contains(layer));
    let has_providers = properties.contains_key("config.providers");

    let mut settings = Settings::new();
    let mut warnings = Vec::new();
    for (name, value) in &properties {
        let is_sasl = name.starts_with("sasl.");
        let is_ssl = name.contains("ssl.");
        if (is_sasl && !uses("SASL")) || (is_ssl && !uses("SSL")) {
            continue;
        }

        let invalid = |reason| format!("{name}: {reason}");
        let value = if has_providers && (is_sasl || is_ssl) {
            fill_placeholders(value, folder).map_err(invalid)?
        } else {
            value.clone()
        };
        if let Some(reason) = add_property(&mut settings, name, &value, folder, purpose).map_err(invalid)? {
            warnings.push(format!("{name} is ignored: {reason}"));
        }
    }
    if purpose == Purpose::Command {
        return Ok((settings, warnings));
    }

    if settings.is_empty() {
        return Err(
            "it has no setting that a mirror uses, such as bootstrap.servers or security.protocol".to_owned()
        );
    }
    if protocol.is_none() && security_settings().any(|name| settings.contains_key(name)) {
        warnings.push(
            "security.protocol is not set, and a new mirror uses neither TLS nor SASL without it".to_owned(),
        );
    }
    Ok((settings, warnings))
}

/// Fills in `${env:NAME}` and `${file:PATH:KEY}`, the placeholders of Kafka's config providers.
fn fill_placeholders(mut rest: &str, folder: &Path) -> Result<String, String> {
    let mut value = String::new();
    while let Some((before, after)) = rest.split_once("${")
        && let Some((placeholder, after)) = after.split_once('}')
    {
        value += before;
        value += &resolve_placeholder(placeholder, folder)?;
        rest = after;
    }
    Ok(value + rest)
}

fn resolve_placeholder(placeholder: &str, folder: &Path) -> Result<String, String> {
    match placeholder.split_once(':') {
        Some(("env", name)) => {
            std::env::var(name).map_err(|_| "its environment variable is not set".to_owned())
        }
        Some(("file", place)) => {
            let (path, key) = place.rsplit_once(':').ok_or("expected ${file:PATH:KEY}")?;
            let bytes = fs::read(locate(path, folder)?).map_err(|error| format!("{path}: {error}"))?;
            let text = decode_text(&bytes).map_err(|reason| format!("{path}: {reason}"))?;

            parse(&text).remove(key).ok_or_else(|| format!("{path} has no key '{key}'"))
        }
        _ => Err("only the config providers env and file are supported".to_owned()),
    }
}

/// Adds the settings that correspond to one property. If it is ignored and the user should know, returns the reason.
fn add_property(
    settings: &mut Settings,
    name: &str,
    value: &str,
    folder: &Path,
    purpose: Purpose,
) -> Result<Option<String>, String> {
    let always_verified =
        || format!("{} always verifies the broker's certificate and host name", purpose.subject());

    match name {
        "ssl.endpoint.identification.algorithm" => {
            return Ok((!value.eq_ignore_ascii_case("https")).then(always_verified));
        }
        "enable.ssl.certificate.verification" => {
            return Ok((!value.eq_ignore_ascii_case("true")).then(always_verified));
        }
        _ if value.is_empty() && !SETTING_NAMES.contains(&name) => {}
        "metadata.broker.list" => insert(settings, "bootstrap.servers", value)?,
        "sasl.mechanism" | "sasl.mechanisms" => match value.to_ascii_uppercase().as_str() {
            known @ ("PLAIN" | "SCRAM-SHA-256" | "SCRAM-SHA-512" | "OAUTHBEARER") => {
                insert(settings, "sasl.mechanism", known)?
            }
            _ => return Err(format!("{value:.40} is not supported: {SUPPORTED}")),
        },
        "sasl.jaas.config" => add_login(settings, value)?,
        "sasl.oauthbearer.client.id" => insert(settings, CLIENT_ID, value)?,
        "sasl.oauthbearer.client.secret" => insert(settings, CLIENT_SECRET, value)?,
        // These two select the client credentials grant in librdkafka and Java.
        "sasl.oauthbearer.method" if value.eq_ignore_ascii_case("oidc") => {}
        "sasl.login.callback.handler.class" if value.ends_with(".OAuthBearerLoginCallbackHandler") => {}
        // For librdkafka, this stands for the system's trust store.
        "ssl.ca.location" if value == "probe" => {}
        "ssl.truststore.location" | "ssl.ca.location" => add_file(settings, TRUSTED, value, folder, purpose)?,
        "ssl.keystore.location" | "ssl.key.location" => add_file(settings, KEY, value, folder, purpose)?,
        "ssl.certificate.location" => add_file(settings, CHAIN, value, folder, purpose)?,
        "ssl.ca.pem" => insert(settings, TRUSTED, value)?,
        "ssl.certificate.pem" => insert(settings, CHAIN, value)?,
        "ssl.key.pem" => insert(settings, KEY, value)?,
        _ if SETTING_NAMES.contains(&name) => insert(settings, name, value)?,
        _ if is_security_setting(name) && !WITHOUT_EFFECT.contains(&name) => {
            return Ok(Some(format!("{} has no such setting", purpose.subject())));
        }
        _ => {}
    }
    Ok(None)
}

/// Finds a file that a property names. A relative path starts at the working directory, as for Kafka's clients, or else at the folder of the properties.
fn locate(path: &str, folder: &Path) -> Result<PathBuf, String> {
    if path.contains("-----") {
        return Err("expected the name of a file, not its contents".to_owned());
    }

    let beside = folder.join(path);
    Ok(if !Path::new(path).exists() && beside.exists() { beside } else { path.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nQUJD\n-----END CERTIFICATE-----\n";
    const PRIVATE_KEY: &str = "-----BEGIN PRIVATE KEY-----\nhunter2A\n-----END PRIVATE KEY-----\n";

    fn converted(text: &str) -> Result<(Settings, Vec<String>), String> {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("both.pem"), format!("Bag Attributes\n{PRIVATE_KEY}{CERTIFICATE}"))
            .unwrap();
        fs::write(folder.path().join("store.jks"), [0xfe, 0xed, 0xfe, 0xed, 0]).unwrap();
        convert(text, folder.path(), Purpose::Mirror)
    }

    #[test]
    fn the_placeholders_of_config_providers_are_filled_in() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("secrets"), "password=hunter2").unwrap();

        let value = fill_placeholders("${env:CARGO_PKG_NAME} has ${file:secrets:password}.", folder.path());
        assert_eq!(value.as_deref(), Ok("alluvium-cli-connection has hunter2."));
    }

    #[test]
    fn java_and_librdkafka_files_give_the_same_settings() {
        let java = r#"
            security.protocol=SASL_SSL
            group.id=billing
            sasl.mechanism=PLAIN
            sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
                username='ann' \
                password="a\\\\b=c";
            ssl.truststore.type=PEM
            ssl.truststore.location=both.pem
            ssl.keystore.certificate.chain=-----BEGIN CERTIFICATE----- QU \
                JD -----END CERTIFICATE-----
            ssl.keystore.key=-----BEGIN PRIVATE KEY-----hunter2A-----END PRIVATE KEY-----"#;
        let librdkafka = "security.protocol=SASL_SSL\rsasl.mechanisms=plain\r\nsasl.username=ann\nsasl.password=a\\b=c\n\
            ssl.ca.location=both.pem\nssl.certificate.location=both.pem\nssl.key.location=both.pem\nacks=all";
        let expected = [
            ("security.protocol", "SASL_SSL"),
            ("sasl.mechanism", "PLAIN"),
            ("sasl.username", "ann"),
            ("sasl.password", "a\\b=c"),
            (TRUSTED, CERTIFICATE),
            (CHAIN, CERTIFICATE),
            (KEY, PRIVATE_KEY),
        ];
        let expected = Settings::from(expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
        for text in [java, librdkafka] {
            assert_eq!(converted(text).unwrap(), (expected.clone(), Vec::new()));
        }
    }

    #[test]
    fn unused_credentials_are_not_sent() {
        let (settings, _) =
            converted("security.protocol=PLAINTEXT\nsasl.password=a\nssl.key.location=missing").unwrap();
        assert_eq!(Vec::from_iter(settings.keys()), ["security.protocol"]);
    }

    #[test]
    fn a_message_names_the_setting_and_no_secret() {
        for (line, reason) in [
            ("sasl.mechanism=GSSAPI", "sasl.mechanism: GSSAPI is not supported"),
            ("sasl.jaas.config=a.IAMLoginModule required;", "sasl.jaas.config: AWS IAM"),
            ("sasl.jaas.config=M required password=\"hunter2;", "sasl.jaas.config: a quote"),
            ("sasl.jaas.config=M required password=hunter2;", "no username"),
            (
                "config.providers=env\nsasl.password=${env:hunter2}",
                "sasl.password: its environment variable is not set",
            ),
            ("ssl.truststore.location=store.jks", "keytool"),
            ("ssl.keystore.location=missing.pem", "ssl.keystore.location: missing.pem"),
            ("ssl.key.location=-----BEGIN PRIVATE KEY-----hunter2", "not its contents"),
            ("ssl.key.pem=-----BEGIN ENCRYPTED PRIVATE KEY-----hunter2-----END KEY", "is encrypted"),
            ("ssl.key.pem=hunter2", "ssl.key.pem: there is no private key"),
            ("ssl.endpoint.identification.algorithm=", "algorithm is ignored: a mirror always verifies"),
            ("ssl.crl.location=hunter2", "ssl.crl.location is ignored"),
            ("[client]", "client.properties"),
        ] {
            let result = converted(&format!("security.protocol=SASL_SSL\n{line}"));
            let message = result.map_or_else(|error| error, |(_, warnings)| warnings.concat());
            assert!(message.contains(reason) && !message.contains("hunter2"), "{line}: {message}");
        }
    }
}
