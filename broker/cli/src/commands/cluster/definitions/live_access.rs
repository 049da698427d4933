//! Reads a cluster's users, quotas and ACLs.

use alluvium_client::{Client, connection::succeeded, failure::Failure};
use alluvium_protocol::{
    ErrorCode,
    messages::{
        describe_client_quotas::{DescribeClientQuotasRequest, EntityData},
        describe_user_scram_credentials::DescribeUserScramCredentialsRequest,
    },
};
use serde_json::{Value, json};

use super::{
    access::{self, DEFAULT_ENTITY, ENTITY_FIELDS},
    live::Live,
    model::Entry,
    sections::Kind,
    settings::Family,
};
use crate::commands::acl;

/// The settings that grant access without an ACL. Only a broker's file can have them.
const AUTHORIZER_SETTINGS: [&str; 2] = ["super.users", "allow.everyone.if.no.acl.found"];

impl Live {
    pub(super) async fn read_users(&mut self, client: &Client) -> Result<(), Failure> {
        let response = client.request(&DescribeUserScramCredentialsRequest::default()).await?;
        succeeded(response.error_code, "users", response.error_message.as_deref())?;

        for known in &response.results {
            self.definitions.add(Entry::new(Kind::User, &json!({"name": *known.user})));
        }
        self.users = response.results;
        Ok(())
    }

    pub(super) async fn read_quotas(&mut self, client: &Client) -> Result<(), Failure> {
        let response = client.request(&DescribeClientQuotasRequest::default()).await?;
        succeeded(response.error_code, "quotas", response.error_message.as_deref())?;

        for quota in response.entries.iter().flatten() {
            let Some(fields) = entity_fields(&quota.entity) else {
                let message = "a quota has an unknown entity type, or the literal name '*'";
                self.add_inexpressible(Kind::Quota, message.to_owned());
                continue;
            };

            let mut entry = Entry::new(Kind::Quota, &fields);
            let limits =
                quota.values.iter().map(|limit| (limit.key.to_string(), limit.value.to_string())).collect();
            entry.fields["limits"] =
                json!(self.portable(Kind::Quota, &entry.title(), Family::Quota, &limits));
            self.definitions.add(entry);
        }
        Ok(())
    }

    pub(super) async fn read_acls(&mut self, client: &Client) -> Result<(), Failure> {
        let bindings = acl::bindings(client).await;
        if bindings.as_ref().is_err_and(|failure| failure.error_code() == Some(ErrorCode::SecurityDisabled)) {
            self.lacks_authorizer = true;
            self.definitions.complete.remove(&Kind::Acl);
            self.omit(Kind::Acl, "ACLs, because the cluster has no authorizer".to_owned());
            return Ok(());
        }

        for name in AUTHORIZER_SETTINGS {
            let value = self.setting(Family::Cluster, "", name);
            if !matches!(value, "" | "false") {
                self.omit(Kind::Acl, format!("{name}={value}, which belongs in the brokers' files"));
            }
        }

        for binding in bindings? {
            match binding.parse() {
                Ok(acl) => {
                    self.definitions.add(access::entry_of(&[acl]));
                }
                Err(error) => {
                    let message =
                        format!("{} on '{}': {}", binding.principal, binding.resource_name, error.reason);
                    self.add_inexpressible(Kind::Acl, message);
                }
            }
        }
        Ok(())
    }
}

/// The fields that name a quota's entity in a file. Returns `None` if a file cannot express it.
fn entity_fields(entity: &[EntityData]) -> Option<Value> {
    let mut fields = json!({});
    for part in entity {
        let (field, _) =
            ENTITY_FIELDS.into_iter().find(|(_, entity_type)| **entity_type == *part.entity_type)?;
        let name = part.entity_name.as_deref();
        if name == Some(DEFAULT_ENTITY) {
            return None;
        }
        fields[field] = name.unwrap_or(DEFAULT_ENTITY).into();
    }
    Some(fields)
}
