//! Reads each source of client settings (the flags, the environment, a file or a profile) into a `Layer` of unparsed
//! values. A list of layers is in descending precedence.

use std::{collections::BTreeMap, fs, path::Path};

use alluvium_client::failure::Failure;
use alluvium_config::{
    BROKERS, CA, CERTIFICATE, CLIENT_ID, CLIENT_SETTINGS, COLOR, ClientSetting, MECHANISM, OUTPUT, PASSWORD,
    SECURITY, TIMEOUT, TOKEN, USER,
};
use alluvium_formats::text_input::decode_text;
use alluvium_security::sasl::tokens::Tokens;

use super::{
    GlobalArgs,
    client_table::{self, ClientTable},
    exposure, known, value_name,
};
use crate::properties::{self, Purpose};

/// The TLS and SASL settings.
pub const SECURITY_KEYS: [&ClientSetting; 7] =
    [&SECURITY, &CA, &CERTIFICATE, &USER, &PASSWORD, &TOKEN, &MECHANISM];

/// Whether the value of the setting `name` must never be printed.
pub fn is_secret(name: &str, value: &str) -> bool {
    let is_credential = name == PASSWORD.name || name == TOKEN.name;
    (is_credential && !value.is_empty()) || value.contains("PRIVATE KEY")
}

/// A setting's value in one source.
#[derive(Clone)]
pub struct Given {
    /// The flag, variable or file, for error messages.
    pub origin: String,
    pub value: String,
    /// Set only on the setting `mechanism`: supplies OAUTHBEARER tokens from this source's login or token endpoint.
    pub tokens: Option<Tokens>,
}

impl Given {
    /// Finds a setting in the first layer that has it.
    pub(super) fn find<'a>(layers: &'a [Layer], key: &ClientSetting) -> Option<&'a Self> {
        layers.iter().find_map(|layer| layer.get(key))
    }

    /// The usage error for this value.
    pub(super) fn invalid(&self, reason: &str) -> Failure {
        Failure::usage(&self.origin, format!("{}: {reason}", self.origin))
    }
}

/// The settings that one source has, by name.
#[derive(Clone, Default)]
pub struct Layer(BTreeMap<&'static str, Given>);

impl Layer {
    /// The flags and `-X`. A flag overrides `-X`.
    pub fn of_flags(flags: &GlobalArgs) -> Result<Self, Failure> {
        let mut layer = Self::default();
        for setting in &flags.setting {
            let (name, value) = setting
                .split_once('=')
                .ok_or_else(|| Failure::usage("-X", format!("-X {setting}: not KEY=VALUE")))?;
            // Keep the value out of the error message: it may be a password.
            let key = known(name, &format!("-X {name}"))?;
            layer.set(key, format!("-X {}", key.name), value.to_owned());
        }

        for (key, flag) in [
            (&BROKERS, flags.brokers.clone()),
            (&OUTPUT, flags.output.map(value_name)),
            (&COLOR, flags.color.map(value_name)),
            (&TIMEOUT, flags.timeout.clone()),
            (&CLIENT_ID, flags.client_id.clone()),
        ] {
            if let Some(value) = flag {
                layer.set(key, format!("--{}", key.name), value);
            }
        }
        Ok(layer)
    }

    pub fn of_variables(env: &dyn Fn(&str) -> Option<String>) -> Self {
        let mut layer = Self::default();
        for key in CLIENT_SETTINGS {
            for name in key.variable_alias.into_iter().chain([key.variable]) {
                if let Some(value) = env(name) {
                    layer.set(key, name.to_owned(), value);
                }
            }
        }
        layer
    }

    /// A default configuration file, which need not exist.
    pub(super) fn of_toml(path: &Path) -> Result<Self, Failure> {
        Ok(Self::of_client_table(path, client_table::read(path)?))
    }

    fn of_client_table(path: &Path, table: ClientTable) -> Self {
        let mut layer = Self::default();
        for (key, value) in table {
            if layer.get(key).is_none() {
                layer.set(key, format!("{}: client.{}", path.display(), key.name), value);
            }
        }
        layer
    }

    pub fn of_properties(path: &Path, warnings: &mut Vec<String>) -> Result<Self, Failure> {
        Self::decode_properties(path, &read(path)?, warnings)
    }

    /// TOML with a table is read as a configuration file, and anything else as a `client.properties`.
    pub fn of_toml_or_properties(path: &Path, warnings: &mut Vec<String>) -> Result<Self, Failure> {
        let bytes = read(path)?;
        let text = decode_text(&bytes).unwrap_or_default();
        let has_header = text.lines().any(|line| line.trim_start().starts_with('['));
        let has_client_key = text.parse::<toml::Table>().is_ok_and(|table| table.contains_key("client"));
        if !has_header && !has_client_key {
            return Self::decode_properties(path, &bytes, warnings);
        }

        let layer = Self::of_client_table(path, client_table::parse(&path.display().to_string(), &text)?);
        warnings.extend(layer.exposure(path));
        Ok(layer)
    }

    fn decode_properties(path: &Path, bytes: &[u8], warnings: &mut Vec<String>) -> Result<Self, Failure> {
        let properties = properties::decode(path, bytes, Purpose::Command, warnings)?;
        let origin = |key: &ClientSetting| format!("{}: {}", path.display(), key.alias);

        let mut layer = Self::default();
        let mut add = |key: &'static ClientSetting, names: &[&str]| {
            let values = names.iter().filter_map(|name| properties.get(*name));
            let values: Vec<&str> = values.map(String::as_str).filter(|value| !value.is_empty()).collect();
            if !values.is_empty() {
                layer.set(key, origin(key), values.join(","));
            }
        };
        // A setting's alias is its name in Kafka.
        for key in [&BROKERS, &TIMEOUT, &CLIENT_ID, &SECURITY, &USER, &PASSWORD, &MECHANISM] {
            add(key, &[key.alias]);
        }
        add(&CA, &[properties::TRUSTED_FILES, properties::TRUSTED]);
        add(&CERTIFICATE, &[properties::OWN_FILES, properties::CHAIN, properties::KEY]);

        let file = path.display().to_string();
        layer.set_tokens(
            properties::tokens(&properties)
                .map_err(|reason| Failure::usage(&file, format!("{file}: {reason}")))?,
        );

        // Kafka's clients ignore a listener's name, as in `SASL_SSL://host:9092`.
        if let Some(brokers) = layer.0.get_mut(BROKERS.name) {
            let addresses: Vec<&str> =
                brokers.value.split(',').filter_map(|broker| broker.rsplit("://").next()).collect();
            brokers.value = addresses.join(",");
        }
        Ok(layer)
    }

    pub fn of_profile(name: &str, values: &BTreeMap<String, String>) -> Result<Self, Failure> {
        let profile = format!("profile '{name}'");
        let mut layer = Self::default();
        for (key, value) in values {
            layer.set(known(key, &profile)?, format!("{profile}: {key}"), value.clone());
        }
        Ok(layer)
    }

    pub fn get(&self, key: &ClientSetting) -> Option<&Given> {
        self.0.get(key.name)
    }

    pub fn value(&self, key: &ClientSetting) -> Option<&str> {
        self.get(key).map(|given| given.value.as_str())
    }

    pub fn set(&mut self, key: &ClientSetting, origin: String, value: String) {
        self.0.insert(key.name, Given { origin, value, tokens: None });
    }

    /// Does nothing if the layer names no mechanism.
    pub(super) fn set_tokens(&mut self, tokens: Option<Tokens>) {
        if let Some(mechanism) = self.0.get_mut(MECHANISM.name) {
            mechanism.tokens = tokens;
        }
    }

    pub fn remove(&mut self, keys: &[&ClientSetting]) {
        for key in keys {
            self.0.remove(key.name);
        }
    }

    /// The warning for the file that this layer comes from, if other users can read a secret in it.
    pub(super) fn exposure(&self, path: &Path) -> Option<String> {
        let has_secret = self.0.iter().any(|(name, given)| is_secret(name, &given.value));
        if has_secret { exposure(path) } else { None }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    let file = path.display().to_string();
    fs::read(path).map_err(|error| Failure::usage(&file, format!("{file}: {error}")))
}
