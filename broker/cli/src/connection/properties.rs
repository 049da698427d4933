//! Reads a Java or librdkafka `client.properties`, for a mirror or for a command's own connection.
//!
//! The result has the names of a mirror's settings. For a mirror, the files that it names are read here, because a broker
//! opens no file for a client. A private key goes only to `ssl.keystore.key`, which responses hide. No message quotes a
//! password or a key.

mod jaas;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use alluvium_client::failure::Failure;
use alluvium_formats::text_input::decode_text;
use alluvium_security::{
    sasl::tokens::{ClientCredentials, Tokens, parse_extensions},
    tls::Pem,
};
use alluvium_service::operations::mirrors::SETTING_NAMES;
use replication::metadata::access::Secret;

use crate::{connection::settings::exposure, terminal::notice::warn};

type Settings = BTreeMap<String, String>;

pub(crate) const TRUSTED: &str = "ssl.truststore.certificates";
pub(crate) const CHAIN: &str = "ssl.keystore.certificate.chain";
pub(crate) const KEY: &str = "ssl.keystore.key";
/// Comma-separated absolute paths. Only a command gets these two.
pub(crate) const TRUSTED_FILES: &str = "ssl.truststore.location";
pub(crate) const OWN_FILES: &str = "ssl.keystore.location";
const SUPPORTED: &str = "use PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER or a client certificate";
const CLIENT_ID: &str = "sasl.oauthbearer.client.credentials.client.id";
const CLIENT_SECRET: &str = "sasl.oauthbearer.client.credentials.client.secret";
const TOKEN_URL: &str = "sasl.oauthbearer.token.endpoint.url";
const TOKEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Who connects with the settings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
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
pub(crate) fn security_settings() -> impl Iterator<Item = &'static str> {
    SETTING_NAMES.into_iter().filter(|it| it.starts_with("sasl.") || it.starts_with("ssl."))
}

pub(crate) fn read_for_mirror(path: &Path) -> Result<Settings, Failure> {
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
pub(crate) fn decode(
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
pub(crate) fn tokens(settings: &Settings) -> Result<Option<Tokens>, String> {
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
    if properties.keys().any(|it| it.starts_with(['[', '{'])) {
        return Err(
            "expected a Java or librdkafka client.properties, with lines such as security.protocol=SSL"
                .to_owned(),
        );
    }
    // A file without a protocol may hold only a new password.
    let protocol = properties.get("security.protocol").map(|it| it.to_ascii_uppercase());
    let uses = |layer: &str| protocol.as_ref().is_none_or(|it| it.contains(layer));
    let mut settings = Settings::new();
    let mut warnings = Vec::new();
    for (name, value) in &properties {
        if name.starts_with("sasl.") && !uses("SASL") || name.contains("ssl.") && !uses("SSL") {
            continue;
        }
        let is_indirect = properties.contains_key("config.providers")
            && (name.contains("ssl.") || name.starts_with("sasl."));
        let value = if is_indirect { provided(value, folder) } else { Ok(value.clone()) };
        let warning = value.and_then(|value| add(&mut settings, name, &value, folder, purpose));
        warnings.extend(
            warning
                .map_err(|reason| format!("{name}: {reason}"))?
                .map(|it| format!("{name} is ignored: {it}")),
        );
    }
    if purpose == Purpose::Command {
        return Ok((settings, warnings));
    }

    if settings.is_empty() {
        return Err(
            "it has no setting that a mirror uses, such as bootstrap.servers or security.protocol".to_owned()
        );
    }
    if protocol.is_none() && security_settings().any(|it| settings.contains_key(it)) {
        warnings.push(
            "security.protocol is not set, and a new mirror uses neither TLS nor SASL without it".to_owned(),
        );
    }
    Ok((settings, warnings))
}

/// Fills in `${env:NAME}` and `${file:PATH:KEY}`, the placeholders of Kafka's config providers.
fn provided(mut rest: &str, folder: &Path) -> Result<String, String> {
    let mut value = String::new();
    while let Some((before, after)) = rest.split_once("${")
        && let Some((placeholder, after)) = after.split_once('}')
    {
        value += before;
        value += &match placeholder.split_once(':') {
            Some(("env", name)) => std::env::var(name).map_err(|_| "its environment variable is not set")?,
            Some(("file", place)) => {
                let (path, key) = place.rsplit_once(':').ok_or("expected ${file:PATH:KEY}")?;
                let bytes =
                    std::fs::read(locate(path, folder)?).map_err(|error| format!("{path}: {error}"))?;
                let text = decode_text(&bytes).map_err(|reason| format!("{path}: {reason}"))?;
                parse(&text).remove(key).ok_or_else(|| format!("{path} has no key '{key}'"))?
            }
            _ => return Err("only the config providers env and file are supported".to_owned()),
        };
        rest = after;
    }
    Ok(value + rest)
}

/// Adds what a property means. Returns why it is ignored, if the user should know.
fn add(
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
        _ if (name.starts_with("sasl.") || name.starts_with("ssl.")) && !WITHOUT_EFFECT.contains(&name) => {
            return Ok(Some(format!("{} has no such setting", purpose.subject())));
        }
        _ => {}
    }
    Ok(None)
}

fn add_login(settings: &mut Settings, text: &str) -> Result<(), String> {
    let mut login = jaas::parse(text)?;
    if login.module.contains("OAuthBearer") {
        add_oauth_login(settings, login.options);
        return Ok(());
    }
    for (part, name) in [("Krb5", "Kerberos"), ("IAM", "AWS IAM")] {
        if login.module.contains(part) {
            return Err(format!("{name} is not supported: {SUPPORTED}"));
        }
    }
    if login.options.get("tokenauth").is_some_and(|it| it.eq_ignore_ascii_case("true")) {
        return Err(format!("delegation tokens are not supported: {SUPPORTED}"));
    }
    for option in ["username", "password"] {
        let value = login.options.remove(option).ok_or_else(|| format!("it has no {option}"))?;
        settings.insert(format!("sasl.{option}"), value);
    }
    Ok(())
}

/// The names with `oauth.` are those of Strimzi's callback handler. As in Java, a property of its own wins over an option.
fn add_oauth_login(settings: &mut Settings, options: Settings) {
    let mut extensions = Vec::new();
    for (option, value) in options {
        let name = match option.as_str() {
            "clientId" | "oauth.client.id" => CLIENT_ID,
            "clientSecret" | "oauth.client.secret" => CLIENT_SECRET,
            "scope" | "oauth.scope" => "sasl.oauthbearer.scope",
            "oauth.token.endpoint.uri" => TOKEN_URL,
            _ => {
                extensions.extend(option.strip_prefix("extension_").map(|name| format!("{name}={value}")));
                continue;
            }
        };
        settings.entry(name.to_owned()).or_insert(value);
    }
    if !extensions.is_empty() {
        settings.insert("sasl.oauthbearer.extensions".to_owned(), extensions.join(","));
    }
}

/// Adds a PEM file to the setting `name`. A command keeps the path, so that a profile follows a renewed certificate.
fn add_file(
    settings: &mut Settings,
    name: &str,
    path: &str,
    folder: &Path,
    purpose: Purpose,
) -> Result<(), String> {
    let path = locate(path, folder)?;
    let text = String::from_utf8_lossy(&Pem::File(path.clone()).read()?).into_owned();
    let absolute = std::path::absolute(&path).map_err(|error| error.to_string())?.display().to_string();
    if purpose == Purpose::Mirror || absolute.contains(',') {
        return insert(settings, name, &text);
    }

    // Check the contents now, while an error can name the property.
    insert(&mut Settings::new(), name, &text)?;

    let list = if name == TRUSTED { TRUSTED_FILES } else { OWN_FILES };
    let files = settings.entry(list.to_owned()).or_default();
    if files.is_empty() {
        *files = absolute;
    } else if *files != absolute {
        *files = format!("{files},{absolute}");
    }
    Ok(())
}

/// A relative path starts at the working directory, as for Kafka's clients, or else at the folder of the properties.
fn locate(path: &str, folder: &Path) -> Result<PathBuf, String> {
    if path.contains("-----") {
        return Err("expected the name of a file, not its contents".to_owned());
    }
    let beside = folder.join(path);
    Ok(if !Path::new(path).exists() && beside.exists() { beside } else { path.into() })
}

/// Sets a value. PEM text is added block by block: certificates where they were given, and keys only to `KEY`.
pub(crate) fn insert(settings: &mut Settings, name: &str, value: &str) -> Result<(), String> {
    if ![TRUSTED, CHAIN, KEY].contains(&name) || value.trim().is_empty() {
        settings.insert(name.to_owned(), value.to_owned());
        return Ok(());
    }
    let mut is_used = false;
    // In a shell or an environment variable, line breaks are often written as `\n`.
    for block in value.replace("\\n", "\n").replace("\\r", "\n").split("-----BEGIN ").skip(1) {
        let malformed = "a block between BEGIN and END is malformed";
        let (label, rest) = block.split_once("-----").ok_or(malformed)?;
        let (body, _) = rest.split_once("-----END ").ok_or(malformed)?;
        let target = match label {
            "CERTIFICATE" if name == TRUSTED => TRUSTED,
            "CERTIFICATE" => CHAIN,
            _ if name == TRUSTED || !label.ends_with("PRIVATE KEY") => continue,
            _ if label.starts_with("ENCRYPTED") || body.contains("Proc-Type:") => {
                return Err("the private key is encrypted; decrypt it with `openssl pkey -in KEY -out NEW`"
                    .to_owned());
            }
            _ => KEY,
        };
        // The continuation lines of a properties file leave spaces, or nothing, in place of the line breaks.
        let base64: String = body.split_whitespace().collect();
        if !base64.bytes().all(|it| it.is_ascii_alphanumeric() || b"+/=".contains(&it)) {
            return Err(malformed.to_owned());
        }
        let lines = base64.as_bytes().chunks(64).map(String::from_utf8_lossy).collect::<Vec<_>>().join("\n");
        let block = format!("-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n");
        let all = settings.entry(target.to_owned()).or_default();
        // librdkafka's settings for the key and the certificate often name the same file.
        if !all.contains(&block) {
            all.push_str(&block);
        }
        is_used = true;
    }
    let wanted = if name == KEY { "private key" } else { "certificate" };
    if is_used { Ok(()) } else { Err(format!("there is no {wanted} in PEM format")) }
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

        let value = provided("${env:CARGO_PKG_NAME} has ${file:secrets:password}.", folder.path());
        assert_eq!(value.as_deref(), Ok("alluvium-cli has hunter2."));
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
