//! Reads and changes the schema registry.
//!
//! For ACLs, the subjects `T-key` and `T-value` are the topic `T`, and any other subject is a topic of its own name. DESCRIBE
//! reads, WRITE registers, and ALTER_CONFIGS deletes and configures. A schema is visible if one of its subjects is. A change
//! to the whole registry requires ALTER on the cluster.
//!
//! A *spelling* is a Protobuf schema that differs from a registered version only in its message indexes. It
//! counts as that version, but needs an ID of its own, because records name their message by its position.

use std::{sync::Arc, time::Duration};

use alluvium_formats::records::json::ProducedRecord;
use alluvium_protocol::ErrorCode;
use alluvium_schemas::{
    Encoder, Encoders, Format, JsonStyle, Schema, Stopwatch,
    registry::{
        Change, Code, Config, Entry, Image, Mode, NewSchema, Outcome, RegistryError, Spelling, Version,
        Wanted, topic_of,
    },
    wire::SchemaKey,
};
use replication::metadata::access::acl::{Operation, ResourceType};

use super::{Schemas, threads::Work};
pub use crate::schemas::decoding::decode;
use crate::{
    access::{
        AccessCheck, CLUSTER, Resource,
        trail::{self, Actor},
    },
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    schemas,
    topics::ownership,
};

/// Limits for one call of `encode`.
const ENCODED_BYTES: usize = 64 << 20;
const ENCODING_TIME: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub enum SchemaError {
    Registry(RegistryError),
    Service(ServiceError),
}

impl From<RegistryError> for SchemaError {
    fn from(error: RegistryError) -> Self {
        Self::Registry(error)
    }
}

impl From<ServiceError> for SchemaError {
    fn from(error: ServiceError) -> Self {
        Self::Service(error)
    }
}

impl From<SchemaError> for ServiceError {
    fn from(error: SchemaError) -> Self {
        match error {
            SchemaError::Service(error) => error,
            SchemaError::Registry(error) if error.code.status() == 404 => {
                Self::new(ErrorCode::ResourceNotFound, error.message)
            }
            SchemaError::Registry(error) => Self::invalid(error.message),
        }
    }
}

fn resource_of(subject: &str) -> Resource<'_> {
    (ResourceType::Topic, topic_of(subject))
}

/// Requires an operation on a subject. Without a subject, requires ALTER on the cluster instead.
fn require(caller: &Caller, operation: Operation, subject: Option<&str>) -> Result<(), ServiceError> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let Some(subject) = subject else {
        let allowed = access.require(Operation::Alter, CLUSTER);
        return allowed.map_err(|code| ServiceError::new(code, "this needs ALTER on the cluster"));
    };

    access.require(operation, resource_of(subject)).map_err(|code| {
        let operation = operation.name();
        let topic = topic_of(subject);
        ServiceError::new(
            code,
            format!("subject '{subject:.300}' needs {operation} on the topic '{topic:.300}'"),
        )
    })
}

/// Requires DESCRIBE. A protocol handler can call this before it reads a large request.
pub fn authorize_subject(caller: &Caller, subject: &str) -> Result<(), ServiceError> {
    require(caller, Operation::Describe, Some(subject))
}

pub fn is_registry_topic(caller: &Caller, topic: &str) -> bool {
    topic == ownership::registry_topic(&caller.broker)
}

pub fn cluster_id(caller: &Caller) -> String {
    caller.broker.node.metadata().cluster_id.as_str().to_owned()
}

/// Makes a change, which every node shows once this returns.
pub async fn change(caller: &Caller, change: Change) -> Result<Outcome, SchemaError> {
    authorize_change(caller, &change)?;
    let image = schemas::current(&caller.broker).await?;
    let outcome = schemas::change(caller, Arc::clone(&image), change.clone()).await;
    match (outcome?, change) {
        // Serializers register on every start, so a known spelling of a version succeeds even if nothing can be stored.
        (Err(error), Change::Register { subject, schema })
            if cannot_store(&error)
                && schema.format == Format::Protobuf
                && schema.id.or(schema.version).is_none() =>
        {
            let spelling = run(caller, move || image.look_up_spelling(&subject, &schema, false)).await?;
            let found = stored_version(spelling.ok_or(error)?)?;
            Ok(Outcome::Registered { id: found.entry.id, version: found.number })
        }
        (Ok(Outcome::Deleted(versions)), Change::Delete { subject, is_permanent, .. }) => {
            let verb = if is_permanent { "permanently deleted" } else { "soft-deleted" };
            let numbers: Vec<String> = versions.iter().map(i32::to_string).collect();
            let what = format!("{verb} subject '{subject}', versions {}", trail::listed(&numbers));
            let change = trail::Change::new("schema_deleted", resource_of(&subject), what);
            trail::record(&caller.broker, Actor::Client(&caller.context), change);
            Ok(Outcome::Deleted(versions))
        }
        (outcome, _) => Ok(outcome?),
    }
}

fn cannot_store(error: &RegistryError) -> bool {
    [Code::NOT_PERMITTED, Code::TOO_LARGE].contains(&error.code)
}

/// The original's ID is no substitute for the spelling's own: a nested message would decode as another.
fn stored_version(spelling: Spelling) -> Result<Version, RegistryError> {
    if spelling.entry.is_none() {
        return Err(Code::SCHEMA_NOT_FOUND.because(format!(
            "the schema numbers its nested messages otherwise than version {} of '{}', so it needs an ID of its own: \
             register it as a user with WRITE, or set normalize.schemas",
            spelling.original.number, spelling.original.subject
        )));
    }
    Ok(spelling.version())
}

pub(super) fn authorize_change(caller: &Caller, change: &Change) -> Result<(), ServiceError> {
    match change {
        Change::Register { subject, schema } => {
            require(caller, Operation::Write, Some(subject))?;
            authorize_references(caller, schema)?;
            // An ID is shared by all subjects, and the highest one could use up the rest.
            if schema.id.is_some() {
                require(caller, Operation::Alter, None)?;
            }
        }
        Change::Delete { subject, .. } => require(caller, Operation::AlterConfigs, Some(subject))?,
        Change::Configure { subject, .. } | Change::SetMode { subject, .. } => {
            require(caller, Operation::AlterConfigs, subject.as_deref())?
        }
        Change::Adopt => require(caller, Operation::Alter, None)?,
    }
    Ok(())
}

fn authorize_references(caller: &Caller, schema: &NewSchema) -> Result<(), ServiceError> {
    schema.references.iter().try_for_each(|reference| authorize_subject(caller, &reference.subject))
}

/// The registry as one client may see it, at one moment.
pub struct Registry<'a> {
    caller: &'a Caller,
    access: AccessCheck<'a>,
    image: Arc<Image>,
}

impl<'a> Registry<'a> {
    /// Has every change that was acknowledged before this call.
    pub async fn current(caller: &'a Caller) -> Result<Self, ServiceError> {
        Ok(Self { image: schemas::current(&caller.broker).await?, ..Self::known(caller) })
    }

    /// What this node has in memory, which may be behind.
    pub fn known(caller: &'a Caller) -> Self {
        let access = AccessCheck::new(&caller.broker, &caller.context);
        Self { caller, access, image: caller.broker.state::<Schemas>().known().unwrap_or_default() }
    }

    /// A schema that this node knows needs no leader.
    pub async fn find(caller: &'a Caller, key: SchemaKey) -> Result<(Self, Arc<Entry>), SchemaError> {
        let mut registry = Self::known(caller);
        if registry.entry(key).is_err() {
            registry = Self::current(caller).await?;
        }
        let entry = registry.entry(key)?;
        Ok((registry, entry))
    }

    pub fn caller(&self) -> &'a Caller {
        self.caller
    }

    pub fn highest_id(&self) -> i32 {
        self.image.highest_id()
    }

    fn is_visible(&self, subject: &str) -> bool {
        self.access.is_allowed(Operation::Describe, resource_of(subject))
    }

    /// The visible schemas with an ID or a GUID.
    pub fn entries(&self, key: SchemaKey) -> impl Iterator<Item = &Arc<Entry>> {
        self.image.entries(key).filter(|entry| self.uses(entry).next().is_some())
    }

    pub fn entry(&self, key: SchemaKey) -> Result<Arc<Entry>, RegistryError> {
        // The key prints as "schema ...", and the message begins with a capital.
        let missing = || Code::SCHEMA_NOT_FOUND.because(format!("S{} not found", &key.to_string()[1..]));
        self.entries(key).next().cloned().ok_or_else(missing)
    }

    /// The visible versions that have this schema, soft-deleted ones too.
    pub fn uses(&self, entry: &Entry) -> impl Iterator<Item = &Version> + use<'_, 'a> {
        self.image.uses(entry.id).filter(|version| self.is_visible(&version.subject))
    }

    pub fn referrers(&self, version: &Version) -> impl Iterator<Item = &Version> {
        self.image
            .referrers(version)
            .filter(|referrer| !referrer.is_deleted && self.is_visible(&referrer.subject))
    }

    /// The versions of each visible subject, soft-deleted ones too.
    pub fn subjects(&self) -> impl Iterator<Item = Vec<&Version>> {
        self.image
            .subjects()
            .filter(|subject| self.is_visible(subject))
            .map(|subject| self.image.versions(subject, true).collect())
    }

    pub fn versions(&self, subject: &str, with_deleted: bool) -> Result<Vec<&Version>, SchemaError> {
        authorize_subject(self.caller, subject)?;
        self.image.require_subject(subject, with_deleted)?;
        Ok(self.image.versions(subject, with_deleted).collect())
    }

    pub fn version(
        &self,
        subject: &str,
        wanted: Wanted,
        with_deleted: bool,
    ) -> Result<&Version, SchemaError> {
        authorize_subject(self.caller, subject)?;
        Ok(self.image.version(subject, wanted, with_deleted)?)
    }

    /// The latest version, if the subject exists and is visible. This is not audited.
    pub fn latest(&self, subject: &str) -> Option<&Version> {
        let latest = self.image.versions(subject, false).next_back()?;
        if !self.is_visible(subject) {
            return None;
        }
        Some(latest)
    }

    /// The settings in effect, and whether the subject has its own. Every client may read those of the whole registry.
    pub fn config(&self, subject: Option<&str>) -> Result<(Config, bool), ServiceError> {
        if let Some(subject) = subject
            && !self.is_visible(subject)
        {
            authorize_subject(self.caller, subject)?;
        }
        Ok((self.image.config(subject), self.image.own_config(subject).is_some()))
    }

    /// Like `config`. A registry that does not own its topic is read-only.
    pub fn mode(&self, subject: Option<&str>) -> Result<(Mode, bool), ServiceError> {
        if let Some(subject) = subject {
            authorize_subject(self.caller, subject)?;
        }

        let broker = &self.caller.broker;
        let is_foreign = broker.partitions.topic(ownership::registry_topic(broker)).is_some_and(|topic| {
            !topic.config.schemas.is_owned && !super::follower::is_unused(broker, &topic)
        });
        let mode = if is_foreign { Mode::ReadOnly } else { self.image.mode(subject) };
        Ok((mode, self.image.own_mode(subject).is_some()))
    }

    /// Finds a schema in a subject. Another spelling of a Protobuf version gets its ID, if the caller may register it.
    pub async fn look_up(
        &self,
        subject: &str,
        schema: NewSchema,
        with_deleted: bool,
    ) -> Result<Version, SchemaError> {
        authorize_subject(self.caller, subject)?;
        authorize_references(self.caller, &schema)?;

        let request = Arc::new((subject.to_owned(), schema));
        let shared = Arc::clone(&request);
        let find = move |image: &Image| {
            let (subject, schema) = &*shared;
            let exact = image.look_up(subject, schema, with_deleted).cloned();
            let is_final =
                schema.format != Format::Protobuf || exact.as_ref().is_ok_and(|found| !found.is_deleted);
            let with_deleted = with_deleted && exact.is_err();
            (exact, if is_final { None } else { image.look_up_spelling(subject, schema, with_deleted) })
        };
        let (exact, spelling) = self.compute(find.clone()).await?;
        let Some(mut spelling) = spelling else { return Ok(exact?) };
        if spelling.entry.is_none()
            && !spelling.original.is_deleted
            && self.access.is_allowed(Operation::Write, resource_of(subject))
        {
            // With the number, a version that is deleted meanwhile does not come back as a new one.
            let schema = NewSchema { id: None, version: Some(spelling.original.number), ..request.1.clone() };
            let register = Change::Register { subject: subject.to_owned(), schema };
            if schemas::change(self.caller, Arc::clone(&self.image), register).await?.is_ok() {
                let (_, registered) = Self::current(self.caller).await?.compute(find).await?;
                spelling = registered.unwrap_or(spelling);
            }
        }
        Ok(stored_version(spelling)?)
    }

    /// The reasons why a schema is incompatible with one version, or with those that the subject's level names.
    pub async fn check(
        &self,
        subject: &str,
        schema: NewSchema,
        with: Option<Wanted>,
    ) -> Result<Vec<String>, SchemaError> {
        authorize_subject(self.caller, subject)?;
        authorize_references(self.caller, &schema)?;
        let subject = subject.to_owned();
        Ok(self.compute(move |image| image.check(&subject, &schema, with)).await??)
    }

    pub async fn parse(&self, entry: &Arc<Entry>) -> Result<Result<Arc<Schema>, String>, ServiceError> {
        let entry = Arc::clone(entry);
        match self.image.cached(&entry) {
            Some(schema) => Ok(Ok(schema)),
            None => self.compute(move |image| image.parse(&entry)).await,
        }
    }

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Image) -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        let image = Arc::clone(&self.image);
        run(self.caller, move || work(&image)).await
    }
}

/// Runs work on parsed schemas, which needs a large stack and may be slow.
pub async fn run<T: Send + 'static>(
    caller: &Caller,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ServiceError> {
    caller.broker.state::<Schemas>().threads.run(Work::Parsing, &caller.context.user_or_address(), work).await
}

/// `wanted` is a schema ID, or `latest` for the latest version of `subject`.
pub async fn encoder(
    caller: &Caller,
    subject: &str,
    wanted: &str,
    message: Option<&str>,
    style: JsonStyle,
) -> Result<Encoder, SchemaError> {
    let (registry, entry) = match wanted.parse() {
        Ok(id) => Registry::find(caller, SchemaKey::Id(id)).await?,
        Err(_) if wanted == "latest" => {
            let registry = Registry::current(caller).await?;
            let entry = Arc::clone(&registry.version(subject, Wanted::Latest, false)?.entry);
            (registry, entry)
        }
        Err(_) => {
            return Err(ServiceError::invalid(format!(
                "the schema '{wanted:.100}' is neither an ID nor 'latest'"
            ))
            .into());
        }
    };

    let encoder =
        registry.parse(&entry).await?.and_then(|schema| Encoder::new(entry.id, schema, message, style));
    Ok(encoder.map_err(ServiceError::invalid)?)
}

/// Turns the JSON keys and values of records into the wire format.
pub async fn encode(
    caller: &Caller,
    encoders: Encoders,
    mut records: Vec<ProducedRecord>,
) -> Result<Vec<ProducedRecord>, ServiceError> {
    if encoders.key.is_none() && encoders.value.is_none() {
        return Ok(records);
    }

    let encode = move || {
        let mut bytes = 0;
        let started = Stopwatch::start();
        for (at, record) in records.iter_mut().enumerate() {
            encoders.encode(record).map_err(|reason| {
                ServiceError::new(ErrorCode::InvalidRecord, format!("records[{at}]: {reason}"))
            })?;
            // Defaults can make a record far larger than its JSON.
            bytes += record.batch_bytes();
            if bytes > ENCODED_BYTES || started.elapsed() > ENCODING_TIME {
                return Err(ServiceError::new(
                    ErrorCode::MessageTooLarge,
                    "the request has too many records to encode: split it",
                ));
            }
        }
        Ok(records)
    };
    run(caller, encode).await?
}
