//! `alluvium acl`: creates, lists and deletes ACLs.

mod check;
pub(crate) mod lockout;
mod parse;

use std::{net::IpAddr, sync::Arc};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::warn,
    output::{Column, Report},
};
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
    acl_binding::{AclBinding, AclFilter},
    lockout::Change,
};
use clap::{Args, Subcommand};
use metadata::access::acl::{Acl, Acls, EVERY, Operation, Pattern, Permission};
use serde::Serialize;
use serde_json::json;

pub(crate) use self::parse::parse_enum_name;
use self::{check::CheckArgs, parse::Resource};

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
        #[arg(value_parser = parse::principal)]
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
    #[arg(value_parser = parse::principal)]
    user: Arc<str>,
    /// Comma-separated operations: read, write, create, delete, alter, describe, describe-configs, alter-configs, all,
    /// ..
    #[arg(value_parser = parse::operations)]
    operations: Arc<[Operation]>,
    /// topic:NAME, group:NAME, transactional-id:NAME or cluster; NAME* matches by prefix
    #[arg(required = true, value_name = "RESOURCE", value_parser = parse::resource)]
    resources: Vec<Resource>,
    /// Deny instead of allow; a deny ACL overrides all allow ACLs
    #[arg(long)]
    deny: bool,
    /// Apply only to clients that connect from this address
    #[arg(long, value_name = "IP")]
    from_host: Option<IpAddr>,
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
    /// One ACL for each resource and operation.
    fn acls(&self) -> Vec<Acl> {
        let permission = if self.deny { Permission::Deny } else { Permission::Allow };

        let mut acls = Vec::new();
        for Resource { resource_type, name } in &self.resources {
            // A lone `*` is Kafka's literal name for every resource.
            let (pattern, name) = match name.strip_suffix('*') {
                Some(prefix) if !prefix.is_empty() => (Pattern::Prefixed, prefix),
                _ => (Pattern::Literal, name.as_str()),
            };
            for &operation in self.operations.iter() {
                acls.push(Acl {
                    resource_type: *resource_type,
                    pattern,
                    name: name.into(),
                    principal: Arc::clone(&self.user),
                    host: self.from_host.map_or(EVERY.into(), |host| host.to_string().into()),
                    operation,
                    permission,
                });
            }
        }
        acls
    }
}

/// The last column is only for the commands that change ACLs.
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

pub(crate) async fn run(context: &Context, command: AclCommand) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let name = command.name();
    let report = match &command {
        AclCommand::Check(arguments) => return check::run(context, &client, arguments).await,
        AclCommand::List { user } => list(&client, name, user.as_deref()).await?,
        AclCommand::Create { rules, consent } => create(context, &client, name, rules, consent).await?,
        AclCommand::Delete { rules, consent } => delete(context, &client, name, rules, consent).await?,
    };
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
    match all_acls(client).await {
        Err(failure) if failure.error_code() == Some(ErrorCode::SecurityDisabled) => Ok(Acls::default()),
        acls => acls,
    }
}

/// All ACLs as the protocol has them, including those that this version cannot parse.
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

    let mut bindings = Vec::new();
    for resource in response.resources {
        for acl in resource.acls {
            bindings.push(AclBinding {
                resource_type: resource.resource_type,
                resource_name: resource.resource_name.clone(),
                pattern_type: resource.pattern_type,
                principal: acl.principal,
                host: acl.host,
                operation: acl.operation,
                permission_type: acl.permission_type,
            });
        }
    }
    Ok(bindings)
}

async fn all_acls(client: &Client) -> Result<Acls, Failure> {
    let mut acls = Acls::default();
    for acl in bindings(client).await?.iter().flat_map(AclBinding::parse) {
        acls.add(acl);
    }
    Ok(acls)
}

async fn list(client: &Client, command: &'static str, user: Option<&str>) -> Result<Report, Failure> {
    let mut report = Report::new(command, &COLUMNS[..COLUMNS.len() - 1]);
    for acl in all_acls(client).await?.iter() {
        if user.is_none_or(|user| *acl.principal == *user) {
            report.row(json!(Row::new(acl, None)));
        }
    }
    Ok(report)
}

async fn create(
    context: &Context,
    client: &Client,
    command: &'static str,
    rules: &Rules,
    consent: &Consent,
) -> Result<Report, CommandError> {
    let mut report = Report::new(command, &COLUMNS);
    let acls = rules.acls();
    let result = if consent.is_dry_run() { "would be created" } else { "created" };

    let changes: Vec<_> = acls.iter().cloned().map(Change::AddAcl).collect();
    // Warn if the ACLs would lock the administrator out. `accepts_loss` returns false only in a dry run.
    let lockouts = lockout::preview(&context.settings, client, &changes).await;
    if !consent.accepts_loss(&lockouts, lockout::QUESTION).await? {
        for acl in &acls {
            report.row(json!(Row::new(acl, Some(result))));
        }
        return Ok(report);
    }

    let creations = acls.iter().map(|acl| AclCreation::from(&AclBinding::from(acl))).collect();
    let response = client.request_admin(&CreateAclsRequest { creations }).await?;
    for (acl, created) in acls.iter().zip(response.results) {
        match succeeded(created.error_code, &acl.to_string(), created.error_message.as_deref()) {
            Ok(()) => report.row(json!(Row::new(acl, Some(result)))),
            Err(failure) => report.fail(failure),
        }
    }
    Ok(report)
}

async fn delete(
    context: &Context,
    client: &Client,
    command: &'static str,
    rules: &Rules,
    consent: &Consent,
) -> Result<Report, CommandError> {
    let mut report = Report::new(command, &COLUMNS);
    let existing = all_acls(client).await?;
    let result = consent.result();

    let mut acls = Vec::new();
    for acl in rules.acls() {
        if existing.iter().any(|known| *known == acl) {
            acls.push(acl);
        } else {
            let message = format!("there is no ACL '{acl}'");
            let failure = Failure::local(Exit::NotFound, "ACL_NOT_FOUND", acl.to_string(), message);
            report.fail(failure.hint("alluvium acl list"));
        }
    }

    let changes: Vec<_> = acls.iter().cloned().map(Change::RemoveAcl).collect();
    for warning in lockout::preview(&context.settings, client, &changes).await {
        warn(warning);
    }
    if !consent.confirm_deletion(acls.iter().map(Acl::to_string).collect(), "ACL").await? {
        for acl in &acls {
            report.row(json!(Row::new(acl, Some(result))));
        }
        return Ok(report);
    }

    let filters = acls.iter().map(exact_filter).collect();
    let response = client.request_admin(&DeleteAclsRequest { filters }).await?;
    for (acl, deleted) in acls.iter().zip(response.filter_results) {
        match succeeded(deleted.error_code, &acl.to_string(), deleted.error_message.as_deref()) {
            Ok(()) => report.row(json!(Row::new(acl, Some(result)))),
            Err(failure) => report.fail(failure),
        }
    }
    Ok(report)
}

#[derive(Serialize)]
struct Row<'a> {
    permission: &'static str,
    principal: &'a str,
    operation: &'static str,
    resource_type: &'static str,
    name: &'a str,
    pattern: &'static str,
    host: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    result: Option<&'static str>,
}

impl<'a> Row<'a> {
    fn new(acl: &'a Acl, result: Option<&'static str>) -> Self {
        Self {
            permission: acl.permission.name(),
            principal: &acl.principal,
            operation: acl.operation.name(),
            resource_type: acl.resource_type.name(),
            name: &acl.name,
            pattern: acl.pattern.name(),
            host: &acl.host,
            result,
        }
    }
}
