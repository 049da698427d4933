//! Registers the schemas of the records that `topic copy` copies for the target topic, and gives the records the IDs that
//! those schemas have there.

use std::collections::HashMap;

use alluvium_cli_connection::http::{Api, Request, encoded, failure};
use alluvium_cli_terminal::notice::{note, warn};
use alluvium_client::failure::{Exit, Failure};
use alluvium_schemas::{
    Reference,
    wire::{Part, Parts, SchemaKey, rename_schema},
};
use hyper::Method;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::{Job, checkpoint::Plan, reader::Selected};
use crate::commands::schema::{
    ids::{Registered, SchemaIds, SubjectVersion, find},
    registry::{get, versions_path},
};

/// The fields of a registry's description that make up a schema, apart from its references.
const SCHEMA_FIELDS: [&str; 4] = ["schema", "schemaType", "metadata", "ruleSet"];
const MAX_REFERENCE_DEPTH: usize = 100;
const KEEP: &str = "or --keep-schema-ids to copy the records as they are";

/// Whether the keys may get other bytes, and so belong in other partitions.
pub(super) async fn may_change_keys(job: &Job<'_>) -> Result<bool, Failure> {
    if job.arguments.keep_schema_ids || job.clusters.share_registry(job.arguments) {
        return Ok(false);
    }
    let Some(api) = job.clusters.source_registry(job.arguments).connect().await? else { return Ok(false) };
    let path = versions_path(&Part::Key.subject_of(&job.topics.source.name)) + "?deleted=true";
    Ok(find::<Value>(&api, path).await?.is_some())
}

/// A version in the target's registry.
#[derive(Clone, Copy, Deserialize)]
struct Version {
    id: i32,
    guid: Option<Uuid>,
    version: i32,
}

pub(super) struct Schemas<'a> {
    job: &'a Job<'a>,
    is_one_registry: bool,
    /// Whether a key that changes is left in a partition that its hash does not choose.
    misplaces_keys: bool,
    has_warned: bool,
    source: SchemaIds<'a>,
    target: SchemaIds<'a>,
    /// For each `Part`, by the source's ID. `None` if the records stay as they are.
    brought: [HashMap<i32, Option<Version>>; 2],
}

impl<'a> Schemas<'a> {
    pub(super) fn new(job: &'a Job<'a>, plan: Plan) -> Self {
        Self {
            job,
            is_one_registry: job.clusters.share_registry(job.arguments),
            misplaces_keys: plan.partitioner.is_none() && plan.target_partitions > 1,
            source: SchemaIds::new(job.clusters.source_registry(job.arguments)),
            target: SchemaIds::new(job.clusters.target_registry(job.arguments)),
            has_warned: false,
            brought: Default::default(),
        }
    }

    /// Whether `bring` may have anything to do for the record.
    pub(super) fn concerns(&self, selected: &Selected) -> bool {
        let parts = Parts::from(&selected.record);
        let may_be_new = |part: Part| match parts.schema_key(part) {
            Some(SchemaKey::Id(id)) if self.is_one_registry => !self.brought[part as usize].contains_key(&id),
            key => key.is_some(),
        };
        !self.job.arguments.keep_schema_ids && Part::BOTH.into_iter().any(may_be_new)
    }

    pub(super) async fn bring(&mut self, selected: &mut Selected) -> Result<(), Failure> {
        self.source.prepare([Parts::from(&selected.record)]).await?;
        for part in Part::BOTH {
            let parts = Parts::from(&selected.record);
            let Some(schema) = self.source.possible_schema_of(&self.job.topics.source.name, parts, part)
            else {
                self.require_no_meaning(selected, part).await?;
                continue;
            };

            if !self.brought[part as usize].contains_key(&schema.id) {
                if self.source.schema_of(&self.job.topics.source.name, parts, part).is_none() {
                    if self.is_one_registry {
                        continue;
                    }
                    return Err(self.ambiguity(selected, part, schema.id));
                }
                let version = self.register(&schema, part).await?;
                self.brought[part as usize].insert(schema.id, version);
            }
            if let Some(version) = self.brought[part as usize][&schema.id] {
                rename_schema(&mut selected.record, part, version.id, version.guid);
            }
        }
        Ok(())
    }

    fn ambiguity(&self, selected: &Selected, part: Part, id: i32) -> Failure {
        let source = &self.job.topics.source;
        let item = source.partition(selected.partition).to_string();
        let subject = part.subject_of(&source.name);
        let message = format!(
            "the {} at offset {} of {item} may be binary data, or encoded with schema {id}, which {subject} lacks",
            part.name(),
            selected.offset
        );
        Failure::local(Exit::Failed, "UNKNOWN_SCHEMA", item, message)
            .hint(format!("register it as {subject} at the source, {KEEP}"))
    }

    /// Fails if a part that has no schema as far as the source's registry tells would get one at the target.
    async fn require_no_meaning(&mut self, selected: &Selected, part: Part) -> Result<(), Failure> {
        let parts = Parts::from(&selected.record);
        let Some(key @ SchemaKey::Id(_)) = parts.schema_key(part) else { return Ok(()) };
        if self.is_one_registry {
            return Ok(());
        }

        self.target.prepare([parts]).await?;
        let is_taken = self.target.look_up(key).await?.is_some();
        // Without the source's registry, nothing says that a value is only binary data.
        let is_unchecked = part == Part::Value && self.source.api().await?.is_none();
        let is_misread = (is_taken && is_unchecked)
            || self.target.schema_of(&self.job.topics.target.name, parts, part).is_some();
        if !is_misread && (self.has_warned || !(is_taken || is_unchecked)) {
            return Ok(());
        }

        let item = self.job.topics.source.partition(selected.partition).to_string();
        let message = format!(
            "the {} at offset {} of {item} names {key}, which no registry of the source explains, and which may mean \
             another schema at the target",
            part.name(),
            selected.offset
        );
        if is_misread {
            let failure = Failure::local(Exit::Failed, "UNKNOWN_SCHEMA", item, message);
            return Err(failure.hint(format!("--from-registry URL, {KEEP}")));
        }
        self.has_warned = true;
        warn(format!("{message}; such records are copied as they are"));
        Ok(())
    }

    /// Returns the version if the records have to name it instead.
    async fn register(&mut self, schema: &Registered, part: Part) -> Result<Option<Version>, Failure> {
        let topics = &self.job.topics;
        let subject = target_subject(schema, part, &topics.source.name, &topics.target.name);
        let (Some(source), Some(target)) = (self.source.api().await?, self.target.api().await?) else {
            let message =
                format!("records are encoded with schema {}, and the target has no registry", schema.id);
            return Err(Failure::usage("--to-registry", message).hint(format!("--to-registry URL, {KEEP}")));
        };
        if self.job.arguments.dry_run {
            note(format!("schema {} would be registered as {subject}, unless it is there", schema.id));
            return Ok(None);
        }

        let mut registries = Registries {
            source: &source,
            target: &target,
            is_one: self.is_one_registry,
            references: HashMap::new(),
        };
        let own = schema.version_for(&topics.source.name, part).or(schema.versions.first());
        let version = match registries.register_for_records(&subject, &schema.document, own).await {
            Ok(version) => version,
            Err(cause) => {
                let message =
                    format!("schema {} cannot be registered as {subject}: {}", schema.id, cause.message);
                if self.is_one_registry {
                    warn(format!(
                        "{message}; readers who may describe only '{}' cannot decode it",
                        topics.target.name
                    ));
                    return Ok(None);
                }
                let allow = format!(
                    "alluvium schema config {subject} --compatibility NONE{}",
                    self.job.clusters.target_flag
                );
                return Err(cause.with_message(message).hint(format!("if it is incompatible, {allow}")));
            }
        };

        note(format!(
            "schema {} is version {} of {subject}, with ID {}",
            schema.id, version.version, version.id
        ));
        if part == Part::Key && version.id != schema.id && std::mem::take(&mut self.misplaces_keys) {
            warn(
                "keys get another schema ID and keep their partitions; to partition by key, create the target again and add --partitioner",
            );
        }
        Ok((!self.is_one_registry).then_some(version))
    }
}

/// The subject for a schema at the target, by the naming strategy that its subject at the source follows.
fn target_subject(schema: &Registered, part: Part, source: &str, target: &str) -> String {
    let versions = schema.versions.iter().filter(|version| version.is_of_record_type());
    let mut of_types = versions.map(|version| version.subject.as_str());
    let of_topic = of_types.clone().find_map(|subject| subject.strip_prefix(source)?.strip_prefix('-'));
    match (schema.version_for(source, part), of_topic, of_types.next()) {
        (None, Some(record_type), _) => format!("{target}-{record_type}"),
        (None, None, Some(record_type)) => record_type.to_owned(),
        _ => part.subject_of(target),
    }
}

struct Brought {
    version: Version,
    /// Whether it has become the latest version, although it is no successor of the one that was.
    displaces_latest: bool,
}

struct Registries<'a> {
    source: &'a Api,
    target: &'a Api,
    is_one: bool,
    /// The target's number for each version that has been brought because a schema references it.
    references: HashMap<SubjectVersion, i32>,
}

impl Registries<'_> {
    /// Registers the schema of records, which is `own` at the source.
    ///
    /// A schema that is no successor of the subject's latest version is soft-deleted at once. Its records can then be
    /// decoded and validated, and the target's producers keep their schema.
    async fn register_for_records(
        &mut self,
        subject: &str,
        document: &Value,
        own: Option<&SubjectVersion>,
    ) -> Result<Version, Failure> {
        let body = self.body_of(document, 0).await?;
        let Brought { version, displaces_latest } = self.register_in_order(subject, &body, own, 0).await?;
        if displaces_latest {
            let path = format!("{}/{}", versions_path(subject), version.version);
            self.target.call(subject, Request::at_root(Method::DELETE, path)).await.map_err(|failure| {
                let message = format!(
                    "it has become the latest version, and cannot be soft-deleted: {}",
                    failure.message
                );
                failure.with_message(message)
            })?;
        }
        Ok(version)
    }

    /// Registers a schema after the earlier versions of its subject at the source, `own`. An older record may follow,
    /// whose schema would otherwise become the latest version.
    async fn register_in_order(
        &mut self,
        subject: &str,
        body: &str,
        own: Option<&SubjectVersion>,
        depth: usize,
    ) -> Result<Brought, Failure> {
        let latest: Option<Version> = find(self.target, versions_path(subject) + "/latest").await?;
        if latest.is_some()
            && let Some(version) = self.look_up(subject, body).await?
        {
            return Ok(Brought { version, displaces_latest: false });
        }

        let mut is_successor = latest.is_none();
        let mut missing = Vec::new();
        if let Some(own) = own {
            let path = versions_path(&own.subject);
            let live: Vec<i32> = find(self.source, path.clone()).await?.unwrap_or_default();
            let all: Vec<i32> = find(self.source, path + "?deleted=true").await?.unwrap_or_default();
            for number in all.into_iter().filter(|number| *number < own.version).rev() {
                let earlier = self.read(&own.subject, number, depth).await?;
                if let Some(latest) = latest
                    && let Some(found) = self.look_up(subject, &earlier).await?
                {
                    is_successor = latest.version == found.version;
                    break;
                }
                if live.contains(&number) {
                    missing.push(earlier);
                }
            }
        }

        if is_successor {
            for earlier in missing.iter().rev() {
                self.register(subject, earlier).await?;
            }
        }
        Ok(Brought { version: self.register(subject, body).await?, displaces_latest: !is_successor })
    }

    /// The target's number for a version that a schema references. Such a version cannot be soft-deleted.
    async fn bring_reference(&mut self, reference: SubjectVersion, depth: usize) -> Result<i32, Failure> {
        if let Some(known) = self.references.get(&reference) {
            return Ok(*known);
        }
        let subject = &reference.subject;
        let body = self.read(subject, reference.version, depth).await?;
        let brought = self.register_in_order(subject, &body, Some(&reference), depth).await?;
        if brought.displaces_latest {
            warn(format!(
                "version {} of {subject} is referenced, and so has become the latest version at the target",
                reference.version
            ));
        }
        self.references.insert(reference, brought.version.version);
        Ok(brought.version.version)
    }

    /// The request that registers a version of the source.
    async fn read(&mut self, subject: &str, number: i32, depth: usize) -> Result<String, Failure> {
        let document = self
            .source
            .call(subject, get(format!("{}/{number}?deleted=true", versions_path(subject))))
            .await?;
        Box::pin(self.body_of(&document, depth)).await
    }

    /// The request that registers a schema of the source. Brings the schemas that it references first.
    async fn body_of(&mut self, document: &Value, depth: usize) -> Result<String, Failure> {
        let malformed = |reason: String| Failure::local(Exit::Failed, "BAD_RESPONSE", "references", reason);
        if depth > MAX_REFERENCE_DEPTH {
            return Err(malformed(format!("its references are more than {MAX_REFERENCE_DEPTH} deep")));
        }
        let references = Option::<Vec<Reference>>::deserialize(&document["references"]);
        let mut references = references.map_err(|error| malformed(error.to_string()))?.unwrap_or_default();

        if !self.is_one {
            for reference in &mut references {
                let at_source =
                    SubjectVersion { subject: reference.subject.clone(), version: reference.version };
                reference.version = self.bring_reference(at_source, depth + 1).await?;
            }
        }

        let fields =
            SCHEMA_FIELDS.into_iter().filter_map(|name| Some((name.to_owned(), document.get(name)?.clone())));
        let mut body: Map<String, Value> = fields.collect();
        body.insert("references".to_owned(), json!(references));
        Ok(Value::from(body).to_string())
    }

    async fn look_up(&self, subject: &str, body: &str) -> Result<Option<Version>, Failure> {
        let request = Request::at_root(Method::POST, format!("subjects/{}?deleted=true", encoded(subject)));
        match self.target.send(&request.body(body.to_owned())).await? {
            (200, found) => Ok(serde_json::from_value(found).ok()),
            (404, _) => Ok(None),
            (status, body) => Err(failure(subject, status, &body)),
        }
    }

    /// Older registries respond to a registration only with the ID, so the version is looked up.
    async fn register(&self, subject: &str, body: &str) -> Result<Version, Failure> {
        let request = Request::at_root(Method::POST, versions_path(subject));
        self.target.call(subject, request.body(body.to_owned())).await?;
        self.look_up(subject, body).await?.ok_or_else(|| {
            let message = format!("the registry has accepted the schema, but {subject} does not have it");
            Failure::local(Exit::Failed, "BAD_RESPONSE", subject, message)
        })
    }
}
