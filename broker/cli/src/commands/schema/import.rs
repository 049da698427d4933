//! `alluvium schema import`: copies another registry through its API.
//!
//! This registry is in IMPORT mode until the copy is complete, so that no new schema takes an ID that is still to come.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_client::failure::{Exit, Failure};
use alluvium_schemas::registry::is_in_context;
use base64::{Engine, prelude::BASE64_STANDARD};
use clap::Args;
use hyper::{Method, Uri};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};

use super::{VERSION_COLUMNS, get, items, version_row, versions_path};
use crate::{
    connection::http::{Api, Request, UrlArgs, encoded, failure},
    terminal::{
        notice::warn,
        output::{Column, Report},
    },
};

const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: u64 = 64 << 20;

#[derive(Args)]
pub(crate) struct ImportArgs {
    /// The other registry, such as http://registry:8081
    #[arg(long = "from", value_name = "URL")]
    source: Uri,
    /// Credentials for the other registry; its variable keeps them out of the process list
    #[arg(long, value_name = "USER:PASSWORD")]
    from_credentials: Option<String>,
    #[command(flatten)]
    pub(super) urls: UrlArgs,
}

type Place = (String, i64);
/// A path of the API, and the settings there.
type Config = (String, Map<String, Value>);

struct Other {
    agent: ureq::Agent,
    /// Without credentials.
    url: String,
    authorization: Option<String>,
}

#[derive(Default)]
struct Contents {
    versions: BTreeMap<Place, Value>,
    configs: Vec<Config>,
}

impl Other {
    fn new(ImportArgs { source, from_credentials, .. }: &ImportArgs) -> Result<Self, Failure> {
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (source.scheme_str(), source.authority())
        else {
            return Err(Failure::usage("--from", "--from needs a URL such as http://registry:8081"));
        };
        let (user, host) =
            authority.as_str().rsplit_once('@').map_or((None, authority.as_str()), |it| (Some(it.0), it.1));
        let credentials = from_credentials
            .clone()
            .or(user.map(|it| percent_decode_str(it).decode_utf8_lossy().into_owned()));
        let config = alluvium_security::tls::web_client().http_status_as_error(false).max_redirects(0);
        Ok(Self {
            agent: config.timeout_global(Some(TIMEOUT)).build().new_agent(),
            url: format!("{scheme}://{host}{}", source.path().trim_end_matches('/')),
            authorization: credentials.map(|it| format!("Basic {}", BASE64_STANDARD.encode(it))),
        })
    }

    /// `None` for status 404.
    fn get(&self, path: &str) -> Result<Option<Value>, Failure> {
        let url = format!("{}/{path}", self.url);
        let failed =
            |exit, reason: String| Failure::local(exit, "IMPORT", &*self.url, format!("{url}: {reason}"));
        let request = self
            .authorization
            .iter()
            .fold(self.agent.get(&url), |request, it| request.header("authorization", it));
        let mut response = request.call().map_err(|it| failed(Exit::Unreachable, it.to_string()))?;
        let body = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec();
        let json =
            serde_json::from_slice::<Value>(&body.map_err(|it| failed(Exit::Unreachable, it.to_string()))?);
        match (response.status().as_u16(), json) {
            (200, Ok(json)) => Ok(Some(json)),
            (404, _) => Ok(None),
            (status @ (401 | 403), _) => Err(failed(Exit::Denied, format!("HTTP status {status}"))
                .hint("--from-credentials USER:PASSWORD")),
            (200, Err(_)) => Err(failed(Exit::Failed, "the response is not JSON".to_owned())),
            (status, json) => Err(failed(
                Exit::Failed,
                format!(
                    "HTTP status {status} {:.300}",
                    json.map(|it| it["message"].to_string()).unwrap_or_default()
                ),
            )),
        }
    }

    fn read(&self) -> Result<Contents, Failure> {
        let subjects = self.get("subjects?deleted=true")?.filter(Value::is_array);
        let subjects = subjects
            .ok_or_else(|| Failure::usage("--from", format!("{} is not a schema registry", self.url)))?;
        let mut contents = Contents::default();
        contents.configs.extend(self.config("config".to_owned())?);
        for subject in items(subjects).iter().filter_map(Value::as_str) {
            if is_in_context(subject) {
                warn(format!("{subject} is left out, because contexts are not supported"));
                continue;
            }
            let numbers = |query: &str| {
                let listed = items(self.get(&(versions_path(subject) + query))?.unwrap_or_default());
                Ok::<BTreeSet<_>, Failure>(listed.iter().filter_map(Value::as_i64).collect())
            };
            let (all, live) = (numbers("?deleted=true")?, numbers("")?);
            for number in all {
                if let Some(mut version @ Value::Object(_)) =
                    self.get(&format!("{}/{number}?deleted=true", versions_path(subject)))?
                {
                    version["deleted"] = (!live.contains(&number)).into();
                    contents.versions.insert((subject.to_owned(), number), version);
                }
            }
            contents.configs.extend(self.config(format!("config/{}", encoded(subject)))?);
        }
        Ok(contents)
    }

    fn config(&self, path: String) -> Result<Option<Config>, Failure> {
        let Some(Value::Object(mut fields)) = self.get(&path)? else { return Ok(None) };
        fields.retain(|name, value| {
            let is_supported = name.starts_with("compatibility") || name == "normalize";
            if !is_supported && !value.is_null() && *value != false {
                warn(format!("{path}: {name} is not supported, and is left out"));
            }
            is_supported && !value.is_null()
        });
        Ok((!fields.is_empty()).then_some((path, fields)))
    }
}

/// Orders versions so that each follows those that it references. What is missing or cyclic comes last, and fails there.
fn in_order(mut open: BTreeMap<Place, Value>) -> Vec<(Place, Value)> {
    let mut ordered = Vec::new();
    loop {
        let waits = |version: &Value| {
            let mut references = version["references"].as_array().into_iter().flatten();
            references.any(|it| {
                open.contains_key(&(
                    it["subject"].as_str().unwrap_or_default().to_owned(),
                    it["version"].as_i64().unwrap_or(0),
                ))
            })
        };
        let ready: Vec<_> =
            open.iter().filter(|(_, version)| !waits(version)).map(|(key, _)| key.clone()).collect();
        if ready.is_empty() {
            return ordered.into_iter().chain(open).collect();
        }
        ordered.extend(ready.iter().filter_map(|it| open.remove_entry(it)));
    }
}

pub(super) async fn run(name: &'static str, api: &Api, arguments: &ImportArgs) -> Result<Report, Failure> {
    let other = Other::new(arguments)?;
    let read = tokio::task::spawn_blocking(move || other.read()).await;
    let Contents { versions, configs } =
        read.map_err(|it| Failure::local(Exit::Failed, "IMPORT", "--from", it.to_string()))??;
    let (versions, mut report) = (
        in_order(versions),
        Report::new(name, &[&VERSION_COLUMNS[..], &[Column::left("DELETED", "deleted")]].concat()),
    );
    let set_mode = |mode: &Value| {
        Request::at_root(Method::PUT, "mode?force=true".to_owned()).body(json!({"mode": mode}).to_string())
    };
    let before =
        Some(api.call("mode", get("mode".to_owned())).await?["mode"].take()).filter(|it| it != "IMPORT");
    api.call("mode", set_mode(&"IMPORT".into())).await?;
    let copied = async {
        let mut deleted = Vec::new();
        for ((subject, number), version) in &versions {
            let item = format!("{subject}, version {number}");
            let register = |force| {
                Request::at_root(Method::POST, versions_path(subject))
                    .with("force", force)
                    .body(version.to_string())
            };
            let mut response = api.send(&register(None)).await?;
            if response.1["error_code"] == 42201 {
                let reason = std::mem::replace(&mut response, api.send(&register(Some(true))).await?).1;
                if response.0 == 200 {
                    warn(format!(
                        "{item} is served, but cannot validate or decode: {}",
                        reason["message"].as_str().unwrap_or_default()
                    ));
                }
            }
            match response {
                (200, stored) => {
                    let mut row = version_row(&stored);
                    row["deleted"] = (version["deleted"] == true || stored["deleted"] == true).into();
                    report.row(row);
                    deleted.extend(
                        (version["deleted"] == true && stored["deleted"] != true)
                            .then_some((subject, number)),
                    );
                }
                (status, body) => report.fail(rejected(&item, status, &body)),
            }
        }
        // A version can only be deleted after those that reference it.
        for (subject, number) in deleted.into_iter().rev() {
            if let (status @ (300..=403 | 405..), body) = api
                .send(&Request::at_root(Method::DELETE, format!("{}/{number}", versions_path(subject))))
                .await?
            {
                report.fail(rejected(&format!("{subject}, version {number}"), status, &body));
            }
        }
        for (path, fields) in configs {
            if let (status @ 300.., body) = api
                .send(&Request::at_root(Method::PUT, path.clone()).body(Value::from(fields).to_string()))
                .await?
            {
                report.fail(rejected(&path, status, &body));
            }
        }
        // The other registry may have deleted its highest IDs, or issue more before the next import.
        api.call("schemas", Request::new(Method::POST, "schemas/adopt".to_owned())).await?;
        api.call("mode", set_mode(&before.unwrap_or("READWRITE".into()))).await
    };
    copied.await.map_err(|it| it.hint("the registry stays in IMPORT mode until this command is repeated"))?;
    Ok(report)
}

fn rejected(item: &str, status: u16, body: &Value) -> Failure {
    let message = format!("{item}: {}", failure(item, status, body).message);
    Failure::local(if status == 403 { Exit::Denied } else { Exit::Failed }, "IMPORT", item, message)
}
