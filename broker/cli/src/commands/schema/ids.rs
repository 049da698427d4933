//! Finds out what the schema IDs in records mean in one registry, for the commands that move records between registries.

use std::{
    collections::HashMap,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use alluvium_cli_connection::{
    context::Context,
    http::{Api, UrlArgs, failure},
};
use alluvium_cli_terminal::notice::warn;
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::records::json::ConsumedRecord;
use alluvium_schemas::{
    Decoder, JsonStyle,
    wire::{Part, Parts, SchemaKey},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use uuid::Uuid;

use super::{codecs::parse, registry::get};

/// Binary data can begin like a schema ID, each record with another. After this many that are not registered, IDs are
/// first compared with the registry's highest one, which is asked for at this interval.
const MAX_MISSES: usize = 32;
const HIGHEST_ID_INTERVAL: Duration = Duration::from_secs(2);
/// Many 64-bit integers look like a schema ID and three bytes that the schema decodes.
const INTEGER_BYTES: usize = 8;
const MAX_REMEMBERED: usize = 100_000;

/// Where a command finds a cluster's schema registry.
#[derive(Clone, Copy)]
pub(crate) struct Location<'a> {
    pub(crate) context: &'a Context,
    pub(crate) urls: &'a UrlArgs,
    /// A registry that is apart from the brokers.
    pub(crate) separate: Option<&'a str>,
}

impl<'a> Location<'a> {
    pub(crate) fn new(context: &'a Context, urls: &'a UrlArgs) -> Self {
        Self { context, urls, separate: None }
    }

    /// `None` for Kafka, unless the user has named its registry.
    pub(crate) async fn connect(self) -> Result<Option<Api>, Failure> {
        match self.separate {
            Some(url) => Api::of_registry(self.context, url).map(Some),
            None if self.urls.is_given() => Api::connect(self.context, self.urls).await.map(Some),
            None => Api::over_kafka(self.context).await,
        }
    }
}

pub(crate) struct Registered {
    pub(crate) id: i32,
    pub(crate) guid: Option<Uuid>,
    /// The registry's description.
    pub(crate) document: Value,
    pub(crate) versions: Vec<SubjectVersion>,
}

#[derive(Deserialize, PartialEq, Eq, Hash)]
pub(crate) struct SubjectVersion {
    pub(crate) subject: String,
    pub(crate) version: i32,
}

impl SubjectVersion {
    /// Whether the subject is named after a record type, and so serves keys and values of any topic.
    pub(crate) fn is_of_record_type(&self) -> bool {
        !self.subject.ends_with("-key") && !self.subject.ends_with("-value")
    }
}

impl Registered {
    /// Its version in the subject of a topic's keys or values.
    pub(crate) fn version_for(&self, topic: &str, part: Part) -> Option<&SubjectVersion> {
        self.versions.iter().find(|version| {
            let suffix = version.subject.strip_prefix(topic).and_then(|rest| rest.strip_prefix('-'));
            suffix == Some(part.name())
        })
    }
}

pub(crate) struct SchemaIds<'a> {
    location: Location<'a>,
    /// Connects when it is first needed.
    api: Option<Option<Rc<Api>>>,
    found: HashMap<SchemaKey, Option<Arc<Registered>>>,
    misses: usize,
    highest_id: Option<(i32, Instant)>,
    decoder: Decoder,
}

impl<'a> SchemaIds<'a> {
    pub(crate) fn new(location: Location<'a>) -> Self {
        Self {
            location,
            api: None,
            found: HashMap::new(),
            misses: 0,
            highest_id: None,
            decoder: Decoder::new(JsonStyle::Plain),
        }
    }

    /// `None` if the cluster has no registry.
    pub(crate) async fn api(&mut self) -> Result<Option<Rc<Api>>, Failure> {
        if self.api.is_none() {
            self.api = Some(self.location.connect().await?.map(Rc::new));
        }
        Ok(self.api.clone().flatten())
    }

    /// Looks up the schemas that these records name, for `schema_of`.
    pub(crate) async fn prepare(
        &mut self,
        records: impl IntoIterator<Item = Parts<'_>>,
    ) -> Result<(), Failure> {
        if self.decoder.is_full() || self.found.len() > MAX_REMEMBERED {
            self.decoder.clear();
            self.found.clear();
        }
        for record in records {
            for key in Part::BOTH.into_iter().filter_map(|part| record.schema_key(part)) {
                self.look_up(key).await?;
            }
        }
        Ok(())
    }

    /// `None` if the schema is not registered, or not visible to the user.
    pub(crate) async fn look_up(&mut self, key: SchemaKey) -> Result<Option<Arc<Registered>>, Failure> {
        if let Some(known) = self.found.get(&key) {
            return Ok(known.clone());
        }
        let Some(api) = self.api().await? else { return Ok(None) };
        if let SchemaKey::Id(id) = key
            && self.misses >= MAX_MISSES
        {
            if self.highest_id.is_none_or(|(_, asked)| asked.elapsed() >= HIGHEST_ID_INTERVAL) {
                self.highest_id = Some((highest_id(&api).await?, Instant::now()));
            }
            if self.highest_id.is_some_and(|(highest, _)| id > highest) {
                return Ok(None);
            }
        }

        let found = fetch(&api, key).await?.map(Arc::new);
        match &found {
            Some(schema) => self.decoder.insert(key, parse(&api, schema.document.clone()).await?),
            None => self.misses += 1,
        }
        self.found.insert(key, found.clone());
        Ok(found)
    }

    /// The schema with which a part of a record in `topic` is certainly encoded. Binary data can begin like a schema ID, so
    /// the schema must be in the topic's subject. Otherwise it must decode the data, and belong to a record type or, as
    /// with dead letters, to another topic's values.
    pub(crate) fn schema_of(&self, topic: &str, record: Parts<'_>, part: Part) -> Option<Arc<Registered>> {
        let schema = self.possible_schema_of(topic, record, part)?;
        let may_serve = part == Part::Value || schema.versions.iter().any(SubjectVersion::is_of_record_type);
        let is_certain = schema.version_for(topic, part).is_some()
            || (may_serve && record.data(part)?.len() != INTEGER_BYTES);
        is_certain.then_some(schema)
    }

    /// Like `schema_of`, but also for an integer that looks encoded, and for a key with another topic's schema.
    pub(crate) fn possible_schema_of(
        &self,
        topic: &str,
        record: Parts<'_>,
        part: Part,
    ) -> Option<Arc<Registered>> {
        let schema = self.found.get(&record.schema_key(part)?)?.as_ref()?;
        let may_serve =
            |version: &SubjectVersion| version.is_of_record_type() || version.subject.ends_with(part.name());
        let is_possible = schema.version_for(topic, part).is_some()
            || (schema.versions.iter().any(may_serve)
                && self.decoder.decode(record).0[part as usize].is_some());
        is_possible.then(|| Arc::clone(schema))
    }
}

/// A schema in a list of the registry.
#[derive(Deserialize)]
struct Listed {
    id: i32,
}

/// 0 if the user sees no schema.
async fn highest_id(api: &Api) -> Result<i32, Failure> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Described {
        max_id: Option<i32>,
    }

    let Some(listed) = find::<Vec<Listed>>(api, "schemas?limit=1&deleted=true".to_owned()).await? else {
        return Ok(i32::MAX);
    };
    let Some(any) = listed.first() else { return Ok(0) };
    let described: Option<Described> = find(api, format!("schemas/ids/{}?fetchMaxId=true", any.id)).await?;
    Ok(described.and_then(|described| described.max_id).unwrap_or(i32::MAX))
}

async fn fetch(api: &Api, key: SchemaKey) -> Result<Option<Registered>, Failure> {
    let id = match key {
        SchemaKey::Id(id) => id,
        SchemaKey::Guid(guid) => {
            let ids: Option<Vec<Listed>> = find(api, format!("schemas/guids/{guid}/ids")).await?;
            let Some(first) = ids.iter().flatten().next() else { return Ok(None) };
            first.id
        }
    };
    let Some(document) = find::<Value>(api, format!("schemas/ids/{id}")).await? else { return Ok(None) };
    let versions = find(api, format!("schemas/ids/{id}/versions?deleted=true")).await?.unwrap_or_default();
    let guid = document["guid"].as_str().and_then(|guid| guid.parse().ok());
    Ok(Some(Registered { id, guid, document, versions }))
}

/// The document at `path`; `None` if there is none, or the user may not see it.
pub(crate) async fn find<T: DeserializeOwned>(api: &Api, path: String) -> Result<Option<T>, Failure> {
    match api.send(&get(path.clone())).await? {
        (200, body) => serde_json::from_value(body).map(Some).map_err(|error| {
            Failure::local(
                Exit::Failed,
                "BAD_RESPONSE",
                &*path,
                format!("{path}: the response is malformed: {error}"),
            )
        }),
        (403 | 404, _) => Ok(None),
        (status, body) => Err(failure(&path, status, &body)),
    }
}

/// Finds the GUIDs that `--jsonl` prints beside schema IDs, so that an import can tell what the IDs meant.
pub(crate) struct ExportedGuids<'a>(Option<SchemaIds<'a>>);

impl<'a> ExportedGuids<'a> {
    pub(crate) fn new(location: Location<'a>, is_wanted: bool) -> Self {
        Self(is_wanted.then(|| SchemaIds::new(location)))
    }

    /// An export may be a rescue, so it goes on without a registry.
    pub(crate) async fn prepare(&mut self, records: &[ConsumedRecord]) {
        if let Some(ids) = &mut self.0
            && let Err(failure) = ids.prepare(records.iter().map(Parts::from)).await
        {
            warn(format!("the lines do not say which schemas their IDs mean: {}", failure.message));
            self.0 = None;
        }
    }

    /// Those of the key and of the value.
    pub(crate) fn of(&self, record: &ConsumedRecord) -> [Option<Uuid>; 2] {
        Part::BOTH.map(|part| self.0.as_ref()?.schema_of(&record.topic, record.into(), part)?.guid)
    }
}
