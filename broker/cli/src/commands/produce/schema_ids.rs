//! Keeps `produce` from storing a schema ID that means another schema here than where the record comes from.
//!
//! An export has the GUID of each record's schema, so its ID is replaced with this registry's. Other input has only the
//! ID, which must not belong to another topic.

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::notice::warn;
use alluvium_client::failure::Failure;
use alluvium_formats::records::json::{Exported, ProducedRecord};
use alluvium_schemas::wire::{Part, Parts, SchemaKey, rename_schema};
use serde_json::Value;

use super::ProduceArgs;
use crate::commands::schema::{
    ids::{Location, SchemaIds, SubjectVersion, find},
    registry::versions_path,
};

pub(super) struct SchemaCheck<'a> {
    arguments: &'a ProduceArgs,
    ids: SchemaIds<'a>,
    /// Whether the topic has a subject, for each `Part`, once that is known.
    has_subject: [Option<bool>; 2],
    has_warned: bool,
}

impl<'a> SchemaCheck<'a> {
    pub(super) fn new(context: &'a Context, arguments: &'a ProduceArgs) -> Self {
        let ids = SchemaIds::new(Location::new(context, &arguments.schemas.urls));
        Self { arguments, ids, has_subject: [None; 2], has_warned: false }
    }

    /// Whether `apply` has anything to do for the record.
    pub(super) fn concerns(&self, record: &ProducedRecord) -> bool {
        let parts = Parts::from(record);
        let names_schema = Part::BOTH.into_iter().any(|part| parts.schema_key(part).is_some());
        (names_schema || record.exported.is_some()) && !self.arguments.keep_schema_ids
    }

    /// A usage error means that this record must not be stored.
    pub(super) async fn apply(&mut self, record: &mut ProducedRecord) -> Result<(), Failure> {
        for part in Part::BOTH.into_iter().filter(|part| !self.arguments.schemas.encodes(*part)) {
            let exported = record.exported.as_ref().map_or(Exported::Plain, |parts| parts[part as usize]);
            match (exported, Parts::from(&*record).schema_key(part)) {
                (Exported::Decoded, _) => self.check_decoded(part).await?,
                (Exported::Encoded(guid), Some(key)) => {
                    let Some(schema) = self.ids.look_up(SchemaKey::Guid(guid)).await? else {
                        return Err(self.unknown(part, key));
                    };
                    rename_schema(record, part, schema.id, schema.guid);
                }
                (Exported::Plain, Some(key @ SchemaKey::Id(_))) => {
                    self.check_bare(Parts::from(&*record), part, key).await?
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn unknown(&self, part: Part, key: SchemaKey) -> Failure {
        let subject = part.subject_of(&self.arguments.topic);
        refusal(format!(
            "the {} is encoded with {key} of another registry, which this one lacks; register it as {subject}, or \
             use topic copy --from-profile",
            part.name()
        ))
    }

    async fn check_decoded(&mut self, part: Part) -> Result<(), Failure> {
        if !self.has_subject(part).await? {
            return Ok(());
        }
        let flag = if part == Part::Key { "--key-schema" } else { "--schema" };
        let subject = part.subject_of(&self.arguments.topic);
        Err(refusal(format!(
            "the {} was decoded, and readers of {subject} cannot read it as JSON text; add {flag} latest",
            part.name()
        )))
    }

    async fn check_bare(&mut self, record: Parts<'_>, part: Part, key: SchemaKey) -> Result<(), Failure> {
        let topic = &self.arguments.topic;
        let schema = self.ids.look_up(key).await?;
        let versions = schema.as_ref().map_or(&[][..], |schema| &schema.versions);
        if schema.as_ref().is_some_and(|schema| schema.version_for(topic, part).is_some())
            || versions.iter().any(SubjectVersion::is_of_record_type)
        {
            return Ok(());
        }

        // Without either sign, the part may be binary data that only begins like an ID.
        let is_encoded = self.has_subject(part).await? || self.ids.schema_of(topic, record, part).is_some();
        let lacks = || format!("the {} names {key}, which {} lacks", part.name(), part.subject_of(topic));
        match (versions.first().map(|version| &version.subject), is_encoded) {
            (Some(other), true) => return Err(refusal(format!("{}; here that ID means {other}", lacks()))),
            (None, false) => {}
            _ if std::mem::replace(&mut self.has_warned, true) => {}
            (Some(other), false) => warn(format!("{}; here that ID means {other}", lacks())),
            (None, true) => warn(lacks()),
        }
        Ok(())
    }

    async fn has_subject(&mut self, part: Part) -> Result<bool, Failure> {
        if let Some(known) = self.has_subject[part as usize] {
            return Ok(known);
        }
        let path = versions_path(&part.subject_of(&self.arguments.topic));
        let exists = match self.ids.api().await? {
            Some(api) => find::<Value>(&api, path).await?.is_some(),
            None => false,
        };
        Ok(*self.has_subject[part as usize].insert(exists))
    }
}

fn refusal(reason: String) -> Failure {
    Failure::usage("--keep-schema-ids", format!("{reason} (--keep-schema-ids stores the record as it is)"))
}
