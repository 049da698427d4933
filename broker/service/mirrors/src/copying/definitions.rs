//! Reads the definitions of the source's queues: their groups' settings, their schedules, and their AMQP and SQS
//! declarations. An Alluvium exports them by an HTTP request that is relayed through its Kafka listener. Kafka and
//! older versions only describe the settings of their groups.

use std::collections::BTreeMap;

use alluvium_protocol::{
    ErrorCode,
    messages::{describe_configs::DescribeConfigsResult, relay_http::RelayHttpRequest},
};
use alluvium_service_core::broker::BrokerInternals;
use futures_util::FutureExt;

use crate::{
    copying::{
        Context,
        source::{Source, explain},
        topics,
    },
    definitions::{Definitions, DefinitionsRequest, DefinitionsResponse, reconcile},
    view::Mirror,
};

const TARGET: &str = "/v1/declarations/export";
/// Kafka's ID of the source of a value that is set on a group.
const GROUP_OVERRIDE: i8 = 8;
/// Only a queue that AMQP or SQS has declared has this default.
const DECLARED_DEFAULT: (&str, &str) = ("share.partition.max.record.locks", "120000");
const TOO_OLD: &str = "the source's version does not export them, so upgrade it";

/// Follows the definitions of one mirror.
#[derive(Default)]
pub(crate) struct DefinitionCopier {
    last: Option<Round>,
}

/// A round that has succeeded.
struct Round {
    request: DefinitionsRequest,
    definitions: Definitions,
    /// The source's hash of `definitions`, which lets it leave them out while they are unchanged. `None` if it has not
    /// exported them.
    digest: Option<String>,
    /// The end of this cluster's metadata log before the round.
    metadata_offset: i64,
    /// Whether it had no problem.
    is_complete: bool,
}

enum Export {
    Response {
        digest: String,
        definitions: Option<Box<Definitions>>,
    },
    /// The source does not export definitions to this mirror, for this reason.
    Unavailable(&'static str),
}

impl DefinitionCopier {
    /// Returns what cannot be copied.
    pub(crate) async fn follow(
        &mut self,
        context: &Context,
        source: &Source,
        mirror: &Mirror,
    ) -> Result<Vec<String>, String> {
        let metadata_offset = context.broker.node().metadata().next_offset;
        let share_groups = context.read_report(|report| report.share_groups.clone()).unwrap_or_default();
        let request = DefinitionsRequest::new(&context.broker, mirror, share_groups);
        let known_digest = self.last.as_ref().and_then(|last| last.digest.clone());

        let (definitions, digest) = match export(source, &request, known_digest).await? {
            Export::Unavailable(reason) => (describe_groups(source, mirror, &request, reason).await?, None),
            Export::Response { digest, definitions: Some(definitions) } => (*definitions, Some(digest)),
            Export::Response { digest, definitions: None } => {
                let last = self.last.take().ok_or("the source's response has no definitions")?;
                if last.is_complete && last.request == request && last.metadata_offset == metadata_offset {
                    self.last = Some(last);
                    return Ok(Vec::new());
                }
                (last.definitions, Some(digest))
            }
        };

        let followed =
            reconcile::follow(&context.broker, &context.name, &request, &definitions).boxed().await;
        let problems = followed.map_err(|error| error.reason)?;
        self.last =
            Some(Round { request, definitions, digest, metadata_offset, is_complete: problems.is_empty() });
        Ok(problems)
    }
}

async fn export(
    source: &Source,
    request: &DefinitionsRequest,
    known_digest: Option<String>,
) -> Result<Export, String> {
    let connection = source.any_broker().await?;
    if !connection.supports::<RelayHttpRequest>() {
        return Ok(Export::Unavailable(TOO_OLD));
    }

    let relayed = RelayHttpRequest {
        method: "POST".into(),
        target: TARGET.into(),
        body: request.to_json(known_digest).into(),
        ..Default::default()
    };
    let response = source.request(&connection, &relayed).await?;
    if response.error_code != 0 {
        return Err(explain(response.error_code));
    }
    match response.status {
        200 => {
            let DefinitionsResponse { digest, definitions } = DefinitionsResponse::from_json(&response.body)?;
            Ok(Export::Response { digest, definitions: definitions.map(Box::new) })
        }
        401 | 403 => Ok(Export::Unavailable("the source's user needs DESCRIBE on the cluster")),
        404 | 405 => Ok(Export::Unavailable(TOO_OLD)),
        status => Err(format!(
            "the source responds with HTTP status {status}: {:.300}",
            String::from_utf8_lossy(&response.body)
        )),
    }
}

/// Reads what Kafka's protocol shows. `reason` says why there is no more.
async fn describe_groups(
    source: &Source,
    mirror: &Mirror,
    request: &DefinitionsRequest,
    reason: &str,
) -> Result<Definitions, String> {
    let mut definitions = Definitions::of_groups();
    for queue in mirror.job_queues() {
        definitions.add_problem(format!("any schedules of job queue '{queue}' are not copied: {reason}"));
    }

    let names: Vec<_> = request.groups.iter().map(String::as_str).collect();
    for result in topics::describe_configs(source, topics::GROUP, &names).await? {
        let group = &*result.resource_name;
        if result.error_code == ErrorCode::GroupAuthorizationFailed.number() {
            definitions.deny_group(group);
            continue;
        }
        if result.error_code != 0 {
            return Err(format!("group '{group}': {}", explain(result.error_code)));
        }

        if is_declared(&result) {
            definitions.add_problem(format!(
                "the AMQP or SQS definitions of queue '{group}' are not copied: {reason}"
            ));
        }
        let own = result.configs.iter().filter(|config| config.config_source == GROUP_OVERRIDE);
        let settings: BTreeMap<_, _> = own
            .filter_map(|config| Some((config.name.to_string(), config.value.as_ref()?.to_string())))
            .collect();
        definitions.add_group(group, settings);
    }
    Ok(definitions)
}

/// Whether the group's settings show that AMQP or SQS has declared its queue.
fn is_declared(group: &DescribeConfigsResult) -> bool {
    let (name, value) = DECLARED_DEFAULT;
    group.configs.iter().any(|config| {
        let has_default = config.config_source != GROUP_OVERRIDE && config.value.as_deref() == Some(value);
        config.name.starts_with("amqp.") || (&*config.name == name && has_default)
    })
}
