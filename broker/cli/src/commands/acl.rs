//! `alluvium acl`: manages ACLs. `acl check` runs the broker's authorizer locally, on the ACLs and settings that a
//! broker reports.

pub(crate) mod lockout;

use std::{net::IpAddr, sync::Arc};

use alluvium_client::{
    Client,
    connection::succeeded,
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode,
    messages::{
        create_acls::{AclCreation, CreateAclsRequest},
        delete_acls::DeleteAclsRequest,
        describe_acls::DescribeAclsRequest,
    },
};
use alluvium_security::{
    authorizer::{Authorizer, CLUSTER, Requester},
    groups::{DirectoryGroups, GROUP},
    lockout::Change,
};
use alluvium_service::operations::security::{AclBinding, AclFilter};
use clap::{Args, Subcommand};
use replication::metadata::access::acl::{Acl, Acls, EVERY, Operation, Pattern, Permission, ResourceType};
use serde_json::{Value, json};

use crate::{
    Context,
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::{note, warn},
        output::{Column, Report},
    },
};

#[derive(Subcommand)]
#[command(after_help = "\
    alluvium acl create ann read,write topic:orders 'group:billing-*'\n\
    alluvium acl create Group:payments read,write 'topic:payments-*'\n\
    alluvium acl create '*' write topic:prices --deny\n\
    alluvium acl check ann read topic:orders")]
pub(crate) enum AclCommand {
    /// Allow or deny operations on resources
    Create {
        #[command(flatten)]
        rules: Rules,
        #[command(flatten)]
        consent: Consent,
    },
    /// List the ACLs
    List {
        /// List only the ACLs of this user, or of Group:NAME
        #[arg(value_parser = principal)]
        user: Option<Arc<str>>,
    },
    /// Delete ACLs; takes the same arguments as `acl create`
    Delete {
        #[command(flatten)]
        rules: Rules,
        #[command(flatten)]
        consent: Consent,
    },
    /// Check whether a user may perform an operation, and show the deciding rule; exits with status 5 if denied
    Check(CheckArgs),
}

#[derive(Args)]
pub(crate) struct Rules {
    /// User name, * for all users, or Group:NAME for a directory group
    #[arg(value_parser = principal)]
    user: Arc<str>,
    /// Comma-separated operations: read, write, create, delete, alter, describe, describe-configs, alter-configs, all,
    /// ..
    #[arg(value_parser = operations)]
    operations: Arc<[Operation]>,
    /// topic:NAME, group:NAME, transactional-id:NAME or cluster; NAME* matches by prefix
    #[arg(required = true, value_name = "RESOURCE", value_parser = resource)]
    resources: Vec<(ResourceType, String)>,
    /// Deny instead of allow; a deny ACL overrides all allow ACLs
    #[arg(long)]
    deny: bool,
    /// Apply only to clients that connect from this address
    #[arg(long, value_name = "IP")]
    from_host: Option<IpAddr>,
}

#[derive(Args)]
pub(crate) struct CheckArgs {
    /// User name
    #[arg(value_parser = principal)]
    user: Arc<str>,
    /// read, write, create, delete, alter, describe, ..
    #[arg(value_parser = operation)]
    operation: Operation,
    /// topic:NAME, group:NAME, transactional-id:NAME or cluster
    #[arg(value_parser = resource)]
    resource: (ResourceType, String),
    /// Client address; if omitted, only ACLs for all hosts apply
    #[arg(long, value_name = "IP")]
    from_host: Option<IpAddr>,
    /// The directory groups in the user's token
    #[arg(long, value_name = "GROUP,..", value_delimiter = ',')]
    member_of: Vec<String>,
}

fn principal(text: &str) -> Result<Arc<str>, String> {
    match text.strip_prefix(GROUP) {
        Some("") => return Err("the group's name is empty".to_owned()),
        Some("*") => return Err("there is no Group:*; use * for all users".to_owned()),
        Some(_) => return Ok(text.into()),
        None if text.to_ascii_lowercase().starts_with("group:") => {
            return Err(format!(
                "write a directory group as Group:NAME, and a user of this name as User:{text}"
            ));
        }
        None => {}
    }
    match text.strip_prefix("User:").unwrap_or(text) {
        "" => Err("the user name is empty".to_owned()),
        name => Ok(format!("User:{name}").into()),
    }
}

/// Looks up a value by name, ignoring case, `-` and `_`: `describe-configs`, `DescribeConfigs`, `DESCRIBE_CONFIGS`.
pub(crate) fn parse_enum_name<T: Copy>(
    text: &str,
    values: &[T],
    name: fn(T) -> &'static str,
) -> Result<T, String> {
    let plain = |text: &str| text.trim().replace(['-', '_'], "").to_ascii_lowercase();
    let found = values.iter().copied().find(|value| plain(name(*value)) == plain(text));
    found.ok_or_else(|| {
        format!("'{text}' is not one of {}", values.iter().copied().map(name).collect::<Vec<_>>().join(", "))
    })
}

fn operation(text: &str) -> Result<Operation, String> {
    parse_enum_name(text, Operation::VALUES, Operation::name)
}

fn operations(text: &str) -> Result<Arc<[Operation]>, String> {
    text.split(',').map(operation).collect()
}

/// Parses `TYPE:NAME` or `cluster`. The type defaults to `topic`.
fn resource(text: &str) -> Result<(ResourceType, String), String> {
    let alone = if text.eq_ignore_ascii_case("cluster") { (text, CLUSTER) } else { ("topic", text) };
    match text.split_once(':').unwrap_or(alone) {
        (_, "") => Err("the resource name is empty".to_owned()),
        (kind, name) => {
            Ok((parse_enum_name(kind, ResourceType::VALUES, ResourceType::name)?, name.to_owned()))
        }
    }
}

impl AclCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Create { .. } => "acl create",
            Self::List { .. } => "acl list",
            Self::Delete { .. } => "acl delete",
            Self::Check(_) => "acl check",
        }
    }
}

impl Rules {
    fn acls(&self) -> Vec<Acl> {
        let acls = self.resources.iter().flat_map(|(resource_type, name)| {
            let prefix = name.strip_suffix('*').filter(|prefix| !prefix.is_empty());
            self.operations.iter().map(move |operation| Acl {
                resource_type: *resource_type,
                pattern: if prefix.is_some() { Pattern::Prefixed } else { Pattern::Literal },
                name: prefix.unwrap_or(name).into(),
                principal: Arc::clone(&self.user),
                host: self.from_host.map_or(EVERY.into(), |host| host.to_string().into()),
                operation: *operation,
                permission: if self.deny { Permission::Deny } else { Permission::Allow },
            })
        });
        acls.collect()
    }
}

const COLUMNS: [Column; 8] = [
    Column::left("PERMISSION", "permission"),
    Column::left("PRINCIPAL", "principal"),
    Column::left("OPERATION", "operation"),
    Column::left("TYPE", "resource_type"),
    Column::left("NAME", "name"),
    Column::left("PATTERN", "pattern"),
    Column::left("HOST", "host"),
    Column::left("RESULT", "result"),
];

fn row(acl: &Acl) -> Value {
    json!({
        "permission": acl.permission.name(), "principal": *acl.principal, "operation": acl.operation.name(),
        "resource_type": acl.resource_type.name(), "name": *acl.name, "pattern": acl.pattern.name(), "host": *acl.host,
    })
}

pub(crate) async fn run(context: &Context, command: AclCommand) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(command.name(), &COLUMNS);
    let (acls, errors, result): (_, Vec<_>, _) = match &command {
        AclCommand::Check(arguments) => return check(context, &client, arguments).await,
        AclCommand::List { user } => {
            let mut report = Report::new(command.name(), &COLUMNS[..7]);
            let is_wanted = |acl: &&Acl| user.as_ref().is_none_or(|user| acl.principal == *user);
            for acl in all(&client).await?.iter().filter(is_wanted) {
                report.row(row(acl));
            }
            return report.print(&context.terminal);
        }
        AclCommand::Create { rules, consent } => {
            let acls = rules.acls();
            let changes: Vec<_> = acls.iter().cloned().map(Change::AddAcl).collect();
            let lockouts = lockout::preview(&context.settings, &client, &changes).await;

            let mut errors = vec![(0, None); acls.len()];
            if consent.accepts_loss(&lockouts, lockout::QUESTION).await? {
                let creations = acls.iter().map(|acl| AclCreation::from(&AclBinding::from(acl))).collect();
                let results = client.request_admin(&CreateAclsRequest { creations }).await?.results;
                errors =
                    results.into_iter().map(|result| (result.error_code, result.error_message)).collect();
            }
            (acls, errors, if consent.is_dry_run() { "would be created" } else { "created" })
        }
        AclCommand::Delete { rules, consent } => {
            let known = all(&client).await?;
            let (acls, unknown): (Vec<_>, Vec<_>) =
                rules.acls().into_iter().partition(|acl| known.iter().any(|it| it == acl));
            for acl in unknown {
                let failure = Failure::local(
                    Exit::NotFound,
                    "ACL_NOT_FOUND",
                    acl.to_string(),
                    format!("there is no ACL '{acl}'"),
                );
                report.fail(failure.hint("alluvium acl list"));
            }

            let changes: Vec<_> = acls.iter().cloned().map(Change::RemoveAcl).collect();
            for line in lockout::preview(&context.settings, &client, &changes).await {
                warn(line);
            }

            let mut errors = vec![(0, None); acls.len()];
            if consent.confirm_deletion(acls.iter().map(Acl::to_string).collect(), "ACL").await? {
                let results = client
                    .request_admin(&DeleteAclsRequest { filters: acls.iter().map(exact_filter).collect() })
                    .await?
                    .filter_results;
                errors = results.into_iter().map(|it| (it.error_code, it.error_message)).collect();
            }
            (acls, errors, consent.result())
        }
    };
    for (acl, (code, message)) in acls.iter().zip(errors) {
        let mut row = row(acl);
        row["result"] = result.into();
        match succeeded(code, &acl.to_string(), message.as_deref()) {
            Ok(()) => report.row(row),
            Err(failure) => report.fail(failure),
        }
    }
    report.print(&context.terminal)
}

/// Builds a filter that matches only this ACL.
pub(crate) fn exact_filter(acl: &Acl) -> DescribeAclsRequest {
    let acl = AclBinding::from(acl);
    DescribeAclsRequest {
        resource_type_filter: acl.resource_type,
        resource_name_filter: Some(acl.resource_name),
        pattern_type_filter: acl.pattern_type,
        principal_filter: Some(acl.principal),
        host_filter: Some(acl.host),
        operation: acl.operation,
        permission_type: acl.permission_type,
    }
}

/// The ACLs, or none on a broker that has no authorizer.
pub(crate) async fn all_if_enabled(client: &Client) -> Result<Acls, Failure> {
    match all(client).await {
        Err(failure) if failure.error_code() == Some(ErrorCode::SecurityDisabled) => Ok(Acls::default()),
        acls => acls,
    }
}

async fn all(client: &Client) -> Result<Acls, Failure> {
    let mut acls = Acls::default();
    for acl in bindings(client).await?.iter().flat_map(AclBinding::parse) {
        acls.add(acl);
    }
    Ok(acls)
}

pub(crate) async fn bindings(client: &Client) -> Result<Vec<AclBinding>, Failure> {
    let filter = DescribeAclsRequest {
        resource_type_filter: AclFilter::ANY,
        pattern_type_filter: AclFilter::ANY,
        operation: AclFilter::ANY,
        permission_type: AclFilter::ANY,
        ..Default::default()
    };
    let response = client.request(&filter).await?;
    succeeded(response.error_code, "ACLs", response.error_message.as_deref())?;
    let mut acls = Vec::new();
    for resource in response.resources {
        let named = resource.acls.into_iter().map(|acl| AclBinding {
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
            pattern_type: resource.pattern_type,
            principal: acl.principal,
            host: acl.host,
            operation: acl.operation,
            permission_type: acl.permission_type,
        });
        acls.extend(named);
    }
    Ok(acls)
}

/// An authorizer with the settings that a broker reports.
async fn authorizer(client: &Client) -> Result<Authorizer, Failure> {
    let node = client.metadata(Some(&[])).await?.brokers.first().map_or(-1, |broker| broker.node_id);
    let settings = client.settings_of_broker(node).await?;
    let setting =
        |start: &str| settings.lines().find_map(|line| line.strip_prefix(start)).unwrap_or_default();

    Authorizer::new(setting("super.users="), setting("allow.everyone.if.no.acl.found=") == "true")
        .map_err(|reason| Failure::local(Exit::Failed, "MALFORMED_ANSWER", "super.users", reason))
}

async fn check(context: &Context, client: &Client, arguments: &CheckArgs) -> Result<Exit, CommandError> {
    let CheckArgs { user, operation, resource: (resource_type, name), from_host, member_of } = arguments;
    let groups = DirectoryGroups::new(member_of.iter().map(|name| name.strip_prefix(GROUP).unwrap_or(name)));
    let acls = all(client).await?;
    let authorizer = authorizer(client).await?;
    let decision = authorizer.decide(
        &acls,
        Requester { principal: user, groups: &groups, host: *from_host },
        *operation,
        (*resource_type, name),
    );
    let mut principals = acls.covering(*resource_type, name).flat_map(|acls| acls.keys());
    if groups.is_empty()
        && !user.starts_with(GROUP)
        && principals.any(|principal| principal.starts_with(GROUP))
    {
        note(
            "directory groups have ACLs on this resource too: pass the user's with --member-of, as `alluvium whoami` shows them",
        );
    }

    let (result, exit) =
        if decision.allows() { ("allowed", Exit::Success) } else { ("denied", Exit::Denied) };
    let mut report =
        Report::new("acl check", &[Column::left("RESULT", "result"), Column::left("RULE", "rule")]);
    report.row(json!({"result": result, "rule": decision.to_string()}));
    report.print(&context.terminal).map(|_| exit)
}
