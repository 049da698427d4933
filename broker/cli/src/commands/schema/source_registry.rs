//! Reads the schemas and settings of the registry that `alluvium schema import` copies.
//!
//! Its documents stay untyped, because they come from other products and are passed on with all their fields.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_cli_connection::http::{RegistryUrl, encoded};
use alluvium_cli_terminal::notice::warn;
use alluvium_client::failure::{Exit, Failure};
use alluvium_schemas::registry::is_in_context;
use base64::{Engine, prelude::BASE64_STANDARD};
use hyper::Uri;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::registry::versions_path;

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

/// A blocking client of the other registry.
pub(super) struct SourceRegistry {
    agent: ureq::Agent,
    /// Without credentials.
    url: String,
    authorization: Option<String>,
}

#[derive(Default)]
pub(super) struct Contents {
    pub(super) versions: BTreeMap<VersionKey, Version>,
    pub(super) configs: Vec<Config>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub(super) struct VersionKey {
    pub(super) subject: String,
    #[serde(rename = "version")]
    pub(super) number: i64,
}

pub(super) struct Version {
    /// The other registry's description, which is the body of the registration here.
    pub(super) document: Value,
    pub(super) references: Vec<VersionKey>,
    pub(super) is_deleted: bool,
}

/// The compatibility settings of a subject or of the whole registry.
pub(super) struct Config {
    /// Their path in the API.
    pub(super) path: String,
    pub(super) fields: Map<String, Value>,
}

impl SourceRegistry {
    /// `credentials` take precedence over those in the URL.
    pub(super) fn new(url: &Uri, credentials: Option<String>) -> Result<Self, Failure> {
        let registry = RegistryUrl::new(url, "--from")?;
        let authorization = credentials
            .or(registry.credentials)
            .map(|pair| format!("Basic {}", BASE64_STANDARD.encode(pair)));

        let config = alluvium_security::tls::web_client().http_status_as_error(false).max_redirects(0);
        Ok(Self {
            agent: config.timeout_global(Some(TIMEOUT)).build().new_agent(),
            url: registry.bare.to_string().trim_end_matches('/').to_owned(),
            authorization,
        })
    }

    /// Reads all versions, including soft-deleted ones, and the supported settings.
    pub(super) fn read(&self) -> Result<Contents, Failure> {
        let Some(Value::Array(subjects)) = self.get("subjects?deleted=true")? else {
            return Err(Failure::usage("--from", format!("{} is not a schema registry", self.url)));
        };

        let mut contents = Contents::default();
        contents.configs.extend(self.config("config".to_owned())?);
        for subject in subjects.iter().filter_map(Value::as_str) {
            if is_in_context(subject) {
                warn(format!("{subject} is left out, because contexts are not supported"));
                continue;
            }

            self.read_versions(subject, &mut contents.versions)?;
            contents.configs.extend(self.config(format!("config/{}", encoded(subject)))?);
        }
        Ok(contents)
    }

    fn read_versions(
        &self,
        subject: &str,
        versions: &mut BTreeMap<VersionKey, Version>,
    ) -> Result<(), Failure> {
        let path = versions_path(subject);
        let all = self.numbers(&format!("{path}?deleted=true"))?;
        let live = self.numbers(&path)?;

        for number in all {
            let Some(Value::Object(mut fields)) = self.get(&format!("{path}/{number}?deleted=true"))? else {
                continue;
            };
            let is_deleted = !live.contains(&number);
            fields.insert("deleted".to_owned(), is_deleted.into());

            let document = Value::Object(fields);
            let References { references } = References::deserialize(&document).map_err(|error| {
                let message = format!("{}/{path}/{number}: a reference is malformed: {error}", self.url);
                Failure::local(Exit::Failed, "IMPORT", &*self.url, message)
            })?;
            let version = Version { references: references.unwrap_or_default(), document, is_deleted };
            versions.insert(VersionKey { subject: subject.to_owned(), number }, version);
        }
        Ok(())
    }

    /// Reads a list of version numbers.
    fn numbers(&self, path: &str) -> Result<BTreeSet<i64>, Failure> {
        let Some(Value::Array(listed)) = self.get(path)? else { return Ok(BTreeSet::new()) };
        Ok(listed.iter().filter_map(Value::as_i64).collect())
    }

    /// Reads the settings at `path`, and warns of those that are set and not supported.
    fn config(&self, path: String) -> Result<Option<Config>, Failure> {
        let Some(Value::Object(all)) = self.get(&path)? else { return Ok(None) };

        let mut fields = Map::new();
        for (name, value) in all {
            if value.is_null() {
                continue;
            }
            if name.starts_with("compatibility") || name == "normalize" {
                fields.insert(name, value);
            } else if value != false {
                warn(format!("{path}: {name} is not supported, and is left out"));
            }
        }
        Ok((!fields.is_empty()).then_some(Config { path, fields }))
    }

    /// Returns the body of the response, or `None` for status 404.
    fn get(&self, path: &str) -> Result<Option<Value>, Failure> {
        let url = format!("{}/{path}", self.url);
        let failed =
            |exit, reason: String| Failure::local(exit, "IMPORT", &*self.url, format!("{url}: {reason}"));
        let unreachable = |error: ureq::Error| failed(Exit::Unreachable, error.to_string());

        let mut request = self.agent.get(&url);
        if let Some(authorization) = &self.authorization {
            request = request.header("authorization", authorization);
        }
        let mut response = request.call().map_err(unreachable)?;
        let body = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec();
        let json = serde_json::from_slice::<Value>(&body.map_err(unreachable)?);

        match response.status().as_u16() {
            200 => json.map(Some).map_err(|_| failed(Exit::Failed, "the response is not JSON".to_owned())),
            404 => Ok(None),
            status @ (401 | 403) => Err(failed(Exit::Denied, format!("HTTP status {status}"))
                .hint("--from-credentials USER:PASSWORD")),
            status => {
                let error = json.and_then(serde_json::from_value::<ErrorBody>);
                let message = error.map(|error| error.message.to_string()).unwrap_or_default();
                Err(failed(Exit::Failed, format!("HTTP status {status} {message:.300}")))
            }
        }
    }
}

/// The part of a version's document that decides the order of the import.
#[derive(Deserialize)]
struct References {
    references: Option<Vec<VersionKey>>,
}

#[derive(Deserialize)]
struct ErrorBody {
    #[serde(default)]
    message: Value,
}
