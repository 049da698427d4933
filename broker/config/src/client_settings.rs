//! The table of the settings of the CLI's client commands.

/// A setting for the CLI's client commands. Precedence, highest first: its flag, `-X name=value`, its environment
/// variable, the `[client]` table of a configuration file, the default.
#[derive(Debug)]
pub struct ClientSetting {
    pub name: &'static str,
    /// The equivalent Kafka or librdkafka name, which is also accepted.
    pub alias: &'static str,
    /// The default value as written in a configuration file.
    pub default: &'static str,
    /// The user-facing description.
    pub meaning: &'static str,
    /// The environment variable for this setting.
    pub variable: &'static str,
    /// An alternative environment variable.
    pub variable_alias: Option<&'static str>,
}

pub const BROKERS: ClientSetting = ClientSetting {
    name: "brokers",
    alias: "bootstrap.servers",
    default: "127.0.0.1:9092",
    meaning: "The bootstrap brokers, as a comma-separated list of HOST:PORT.",
    variable: "ALLUVIUM_BROKERS",
    variable_alias: Some("ALLUVIUM_BOOTSTRAP_SERVER"),
};
pub const OUTPUT: ClientSetting = ClientSetting {
    name: "output",
    alias: "output",
    default: "table",
    meaning: "The output format: table, wide, json, jsonl, csv or name.",
    variable: "ALLUVIUM_OUTPUT",
    variable_alias: None,
};
pub const COLOR: ClientSetting = ClientSetting {
    name: "color",
    alias: "color",
    default: "auto",
    meaning: "When to use colour: auto, always or never.",
    variable: "ALLUVIUM_COLOR",
    variable_alias: None,
};
pub const TIMEOUT: ClientSetting = ClientSetting {
    name: "timeout",
    alias: "request.timeout.ms",
    default: "4s",
    meaning: "The request timeout, such as 500ms or 10s.",
    variable: "ALLUVIUM_TIMEOUT",
    variable_alias: None,
};
pub const CLIENT_ID: ClientSetting = ClientSetting {
    name: "client-id",
    alias: "client.id",
    default: "alluvium-cli",
    meaning: "The client ID sent to brokers.",
    variable: "ALLUVIUM_CLIENT_ID",
    variable_alias: None,
};
pub const SECURITY: ClientSetting = ClientSetting {
    name: "security",
    alias: "security.protocol",
    default: "",
    meaning: "The security protocol: PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL. If empty, it is inferred from the TLS and SASL settings.",
    variable: "ALLUVIUM_SECURITY",
    variable_alias: None,
};
pub const CA: ClientSetting = ClientSetting {
    name: "ca",
    alias: "ssl.truststore.location",
    default: "",
    meaning: "PEM files with the CA certificates used to verify brokers. If empty, the system trust store is used.",
    variable: "ALLUVIUM_CA",
    variable_alias: None,
};
pub const CERTIFICATE: ClientSetting = ClientSetting {
    name: "certificate",
    alias: "ssl.keystore.location",
    default: "",
    meaning: "PEM files with a private key and client certificate, for brokers that request one.",
    variable: "ALLUVIUM_CERTIFICATE",
    variable_alias: None,
};
pub const USER: ClientSetting = ClientSetting {
    name: "user",
    alias: "sasl.username",
    default: "",
    meaning: "The SASL user name.",
    variable: "ALLUVIUM_SASL_USER",
    variable_alias: None,
};
pub const PASSWORD: ClientSetting = ClientSetting {
    name: "password",
    alias: "sasl.password",
    default: "",
    meaning: "The SASL password.",
    variable: "ALLUVIUM_SASL_PASSWORD",
    variable_alias: None,
};
pub const TOKEN: ClientSetting = ClientSetting {
    name: "token",
    alias: "sasl.token",
    default: "",
    meaning: "A JWT to authenticate with, instead of a user name and password.",
    variable: "ALLUVIUM_SASL_TOKEN",
    variable_alias: None,
};
pub const MECHANISM: ClientSetting = ClientSetting {
    name: "mechanism",
    alias: "sasl.mechanism",
    default: "",
    meaning: "The SASL mechanism. If empty, SCRAM-SHA-256 is used, or OAUTHBEARER if a token is set.",
    variable: "ALLUVIUM_SASL_MECHANISM",
    variable_alias: None,
};
pub const CLIENT_SETTINGS: [&ClientSetting; 12] = [
    &BROKERS,
    &OUTPUT,
    &COLOR,
    &TIMEOUT,
    &CLIENT_ID,
    &SECURITY,
    &CA,
    &CERTIFICATE,
    &USER,
    &PASSWORD,
    &TOKEN,
    &MECHANISM,
];
