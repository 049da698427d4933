//! `alluvium acl check`: runs the broker's authorizer locally, on the ACLs and settings that a broker reports.
//!
//! A *directory group* is a group of users at the identity provider. Its principal is `Group:NAME`.

use std::{net::IpAddr, sync::Arc};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    notice::note,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_security::{
    authorizer::{Authorizer, Requester},
    groups::{DirectoryGroups, GROUP},
};
use clap::Args;
use metadata::access::acl::Operation;
use serde_json::json;

use super::{
    all_acls,
    parse::{self, Resource},
};

#[derive(Args)]
pub(crate) struct CheckArgs {
    /// User name
    #[arg(value_parser = parse::principal)]
    user: Arc<str>,
    /// read, write, create, delete, alter, describe, ..
    #[arg(value_parser = parse::operation)]
    operation: Operation,
    /// topic:NAME, group:NAME, transactional-id:NAME or cluster
    #[arg(value_parser = parse::resource)]
    resource: Resource,
    /// Client address; if omitted, only ACLs for all hosts apply
    #[arg(long, value_name = "IP")]
    from_host: Option<IpAddr>,
    /// The directory groups in the user's token
    #[arg(long, value_name = "GROUP,..", value_delimiter = ',')]
    member_of: Vec<String>,
}

pub(super) async fn run(
    context: &Context,
    client: &Client,
    arguments: &CheckArgs,
) -> Result<Exit, CommandError> {
    let CheckArgs { user, operation, resource, from_host, member_of } = arguments;
    let groups = DirectoryGroups::new(member_of.iter().map(|name| name.strip_prefix(GROUP).unwrap_or(name)));
    let acls = all_acls(client).await?;
    let authorizer = authorizer(client).await?;

    let requester = Requester { principal: user, groups: &groups, host: *from_host };
    let decision = authorizer.decide(&acls, requester, *operation, (resource.resource_type, &resource.name));

    let mut principals = acls.covering(resource.resource_type, &resource.name).flat_map(|acls| acls.keys());
    let has_group_acls = principals.any(|principal| principal.starts_with(GROUP));
    if has_group_acls && groups.is_empty() && !user.starts_with(GROUP) {
        note(
            "directory groups have ACLs on this resource too: pass the user's with --member-of, as `alluvium whoami` shows them",
        );
    }

    let columns = [Column::left("RESULT", "result"), Column::left("RULE", "rule")];
    let mut report = Report::new("acl check", &columns);
    let result = if decision.allows() { "allowed" } else { "denied" };
    report.row(json!({"result": result, "rule": decision.to_string()}));
    report.print(&context.terminal)?;
    Ok(if decision.allows() { Exit::Success } else { Exit::Denied })
}

/// An authorizer with the settings that a broker reports.
pub(super) async fn authorizer(client: &Client) -> Result<Authorizer, Failure> {
    let any_node = client.metadata(Some(&[])).await?.brokers.first().map_or(-1, |broker| broker.node_id);
    let settings = client.settings_of_broker(any_node).await?;

    let setting =
        |prefix: &str| settings.lines().find_map(|line| line.strip_prefix(prefix)).unwrap_or_default();

    Authorizer::new(setting("super.users="), setting("allow.everyone.if.no.acl.found=") == "true")
        .map_err(|reason| Failure::local(Exit::Failed, "MALFORMED_ANSWER", "super.users", reason))
}
