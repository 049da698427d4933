//! Previews whether a change to ACLs, users or quotas would lock the administrator out.

use alluvium_cli_connection::settings::Settings;
use alluvium_client::{Client, failure::Failure};
use alluvium_formats::printable;
use alluvium_protocol::messages::{
    alter_client_quotas::QuotaAlteration,
    describe_client_quotas::{DescribeClientQuotasRequest, EntityData},
    describe_user_scram_credentials::DescribeUserScramCredentialsRequest,
};
use alluvium_security::lockout::{Administrator, Change, Rules};
use metadata::access::{Entity, Part, Quota};

use super::{all_acls, check::authorizer};

pub(crate) const QUESTION: &str = "Continue, although access may be lost?";

/// Returns a warning for each lockout. Quotas, users and ACLs that the user may not read are left out of the check, so
/// that the command still works.
pub(crate) async fn preview(settings: &Settings, client: &Client, changes: &[Change]) -> Vec<String> {
    let changes_quotas = changes.iter().any(|change| matches!(change, Change::Quota { .. }));
    let changes_users =
        changes.iter().any(|change| matches!(change, Change::DeleteUser(_) | Change::ReplacePassword(_)));
    let changes_acls =
        changes.iter().any(|change| matches!(change, Change::AddAcl(_) | Change::RemoveAcl(_)));

    let mut rules = Rules::default();
    if changes_quotas {
        _ = read_quotas(client, &mut rules).await;
    }
    if changes_users
        && let Ok(response) = client.request(&DescribeUserScramCredentialsRequest::default()).await
    {
        rules.users = response.results.iter().map(|result| result.user.to_string()).collect();
    }
    if (changes_acls || changes_users)
        && let Ok(acls) = all_acls(client).await
    {
        rules.acls = acls;
        // Whoever may not read the brokers' settings is not a super user.
        rules.authorizer = Some(authorizer(client).await.unwrap_or_default());
    }

    let lockouts = rules.lockouts(&administrator(settings), changes);
    lockouts.iter().map(|lockout| printable::line(&lockout.message).into_owned()).collect()
}

async fn read_quotas(client: &Client, rules: &mut Rules) -> Result<(), Failure> {
    let response = client.request(&DescribeClientQuotasRequest::default()).await?;
    for entry in response.entries.iter().flatten() {
        for value in &entry.values {
            if let Some(quota) = Quota::from_name(&value.key) {
                rules.quotas.insert((entity(&entry.entity), quota), value.value);
            }
        }
    }
    Ok(())
}

/// The user of this command, as far as the client can know it. The name is `None` with a token or a certificate, from
/// which only the broker derives it.
pub(crate) fn administrator(settings: &Settings) -> Administrator {
    let has_certificate = settings.tls.as_ref().is_some_and(|tls| !tls.own.is_empty());
    let user = match &settings.credentials {
        Some(credentials) => (!credentials.user.is_empty()).then(|| credentials.user.clone()),
        None => (!has_certificate).then(|| "ANONYMOUS".to_owned()),
    };
    Administrator { user, groups: Default::default(), host: None, client_id: settings.client_id.clone() }
}

/// Converts the entity of a quota from its form in the protocol.
pub(crate) fn entity(parts: &[EntityData]) -> Entity {
    let part = |entity_type: &str| match parts.iter().find(|part| &*part.entity_type == entity_type) {
        Some(part) => part.entity_name.as_deref().map_or(Part::Default, |name| Part::Named(name.into())),
        None => Part::Absent,
    };
    Entity { user: part("user"), client: part("client-id"), ip: part("ip") }
}

/// The changes that an AlterClientQuotas entry makes. Leaves out the quotas with an unknown name, which the broker
/// rejects.
pub(crate) fn quota_changes(alteration: &QuotaAlteration) -> Vec<Change> {
    let mut changes = Vec::new();
    for operation in &alteration.ops {
        if let Some(quota) = Quota::from_name(&operation.key) {
            let rate = (!operation.remove).then_some(operation.value);
            changes.push(Change::Quota { entity: entity(&alteration.entity), quota, rate });
        }
    }
    changes
}
