//! The bucket of tiered storage: the `remote.log.storage.*` settings, and the `AWS_` environment variables.
//!
//! Loading a configuration checks only the syntax, so that commands which do not use the bucket work without its keys.

mod credentials;

use std::path::{Component, Path, PathBuf};

pub(crate) use self::credentials::AwsVariables;
pub use self::credentials::Credentials;
use crate::{Config, ConfigError, Values, error::invalid};

pub const URL: &str = "remote.log.storage.url";
pub(crate) const ENDPOINT: &str = "remote.log.storage.endpoint";
pub(crate) const REGION: &str = "remote.log.storage.region";
pub(crate) const CREDENTIALS: &str = "remote.log.storage.credentials";

pub struct BucketSettings {
    /// Without repeated or trailing slashes, so that nodes can compare it.
    pub url: String,
    pub store: StoreSettings,
}

pub enum StoreSettings {
    Directory(PathBuf),
    S3(S3Settings),
}

pub struct S3Settings {
    pub bucket: String,
    /// Empty, or without a slash at either end.
    pub prefix: String,
    /// `None` for AWS.
    pub endpoint: Option<String>,
    pub region: String,
    pub credentials: Credentials,
    /// Replaces the system's certificate authorities.
    pub ca_bundle: Option<PathBuf>,
}

enum Location {
    Directory(PathBuf),
    S3 { bucket: String, prefix: String },
}

impl Config {
    pub fn has_bucket(&self) -> bool {
        !self.values[URL].0.is_empty()
    }

    /// `None` without `remote.log.storage.url`.
    ///
    /// # Errors
    /// The credentials are missing, an `AWS_` variable is invalid, or the directory is inside the data directory.
    pub fn bucket(&self) -> Result<Option<BucketSettings>, ConfigError> {
        if !self.has_bucket() {
            return Ok(None);
        }
        let (url, location) = parse_url(&self.values[URL].0).map_err(|it| rejected(&self.values, URL, it))?;
        let store = match location {
            Location::Directory(root) => {
                self.require_outside_data(&root)?;
                StoreSettings::Directory(root)
            }
            Location::S3 { bucket, prefix } => StoreSettings::S3(S3Settings {
                bucket,
                prefix,
                endpoint: self.or_variable(
                    ENDPOINT,
                    ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"],
                    check_endpoint,
                )?,
                region: self
                    .or_variable(REGION, ["AWS_REGION", "AWS_DEFAULT_REGION"], check_region)?
                    .unwrap_or_else(|| "us-east-1".to_owned()),
                credentials: Credentials::new(&self.values[CREDENTIALS].0, &self.aws_variables).map_err(
                    |reason| ConfigError::Contradiction(format!("no credentials for {url}: {reason}")),
                )?,
                ca_bundle: self.aws_variables.get("AWS_CA_BUNDLE").map(PathBuf::from),
            }),
        };
        Ok(Some(BucketSettings { url, store }))
    }

    fn or_variable(
        &self,
        name: &str,
        variables: [&str; 2],
        check: Check,
    ) -> Result<Option<String>, ConfigError> {
        let (value, _) = &self.values[name];
        if !value.is_empty() {
            return Ok(Some(value.clone()));
        }
        let first = variables.iter().find_map(|it| self.aws_variables.checked(it, check).transpose());
        first.transpose().map_err(ConfigError::Contradiction)
    }

    fn require_outside_data(&self, root: &Path) -> Result<(), ConfigError> {
        let root = resolved(root);
        let mut own = self.wal_dir.iter().chain([&self.data_dir]);
        let Some(parent) = own.find(|it| root.starts_with(resolved(it))) else { return Ok(()) };
        let reason =
            format!("it is inside the data directory {}, and would be lost with it", parent.display());
        Err(rejected(&self.values, URL, &reason))
    }
}

type Check = fn(&str) -> Result<(), &'static str>;

pub(crate) fn syntax_errors(values: &Values) -> Vec<ConfigError> {
    let checks: [(_, Check); 3] =
        [(URL, |it| parse_url(it).map(drop)), (ENDPOINT, check_endpoint), (REGION, check_region)];
    let given = checks.into_iter().filter(|(name, _)| !values[name].0.is_empty());
    given.filter_map(|(name, check)| Some(rejected(values, name, check(&values[name].0).err()?))).collect()
}

/// Hides a URL that may have keys in it.
fn rejected(values: &Values, name: &'static str, reason: &str) -> ConfigError {
    let (value, _) = &values[name];
    invalid(values, name, if value.contains(['@', '?']) { "[hidden]" } else { value }, reason.to_owned())
}

/// Also returns the normalized URL.
fn parse_url(url: &str) -> Result<(String, Location), &'static str> {
    const EXPECTED: &str = "expected s3://BUCKET, s3://BUCKET/PREFIX or file:///DIRECTORY";
    let (scheme, rest) = url.split_once("://").ok_or(EXPECTED)?;
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let parts: Vec<_> = path.split('/').filter(|part| !part.is_empty()).collect();
    let path = parts.join("/");
    match scheme.to_ascii_lowercase().as_str() {
        "gs" | "gcs" => Err("Google Cloud Storage is not supported: use s3:// or file://"),
        "az" | "azure" | "abfs" | "abfss" | "adl" | "wasb" | "wasbs" => {
            Err("Azure Blob Storage is not supported: use s3:// or file://")
        }
        "http" | "https" => {
            Err("expected s3://BUCKET/PREFIX; an S3 server's address belongs in remote.log.storage.endpoint")
        }
        _ if rest.contains(['?', '#']) => Err("the URL cannot have a query or a fragment"),
        _ if parts.iter().any(|it| [".", ".."].contains(it)) => Err("the path cannot contain '.' or '..'"),
        "s3" if rest.contains('@') => {
            Err("keys belong in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, not in the URL")
        }
        "s3" if !consists_of(host, "-._") || !host.starts_with(char::is_alphanumeric) => Err(
            "expected a bucket's name after s3://; a server's address belongs in remote.log.storage.endpoint",
        ),
        "s3" if !parts.iter().all(|it| consists_of(it, "-._=")) => {
            Err("a prefix can contain only ASCII letters, digits and '-._=/'")
        }
        "s3" => {
            let url = format!("s3://{host}/{path}").trim_end_matches('/').to_owned();
            Ok((url, Location::S3 { bucket: host.to_owned(), prefix: path }))
        }
        "file" if !host.is_empty() || path.is_empty() => {
            Err("expected an absolute path, as in file:///mnt/archive")
        }
        "file" => {
            let decoded = percent_encoding::percent_decode_str(&path).decode_utf8();
            let root = Path::new("/").join(&*decoded.map_err(|_| "the path is not UTF-8")?);
            Ok((format!("file:///{path}"), Location::Directory(root)))
        }
        _ => Err(EXPECTED),
    }
}

fn check_endpoint(url: &str) -> Result<(), &'static str> {
    let is_valid = url.parse::<http::Uri>().is_ok_and(|uri| {
        let has_port = uri.authority().map(http::uri::Authority::as_str) != uri.host();
        matches!(uri.scheme_str(), Some("http" | "https"))
            && uri.host().is_some_and(|it| !it.is_empty())
            && has_port == uri.port().is_some()
    });
    (is_valid && consists_of(url, "-._:/[]"))
        .then_some(())
        .ok_or("expected http://HOST[:PORT] or https://HOST[:PORT]")
}

fn check_region(region: &str) -> Result<(), &'static str> {
    consists_of(region, "-_").then_some(()).ok_or("expected the name of a region, such as eu-west-1")
}

fn consists_of(text: &str, punctuation: &str) -> bool {
    text.chars().all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
}

/// Like `canonicalize`, for a path that may not exist yet.
fn resolved(path: &Path) -> PathBuf {
    let mut resolved = std::env::current_dir().unwrap_or_default();
    for part in path.components() {
        match part {
            Component::ParentDir => _ = resolved.pop(),
            _ => resolved.push(part),
        }
        resolved = resolved.canonicalize().unwrap_or(resolved);
    }
    resolved
}
