//! Sends the steps of a plan, in the order of their dependencies.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_client::{
    Client,
    connection::succeeded,
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        alter_client_quotas::{AlterClientQuotasRequest, QuotaAlteration},
        create_acls::{AclCreation, CreateAclsRequest},
        create_topics::CreatableTopic,
        delete_acls::DeleteAclsRequest,
        describe_user_scram_credentials::DescribeUserScramCredentialsResult,
        incremental_alter_configs::{AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest},
    },
};
use alluvium_service::operations::security::AclBinding;
use futures_util::future::join_all;
use hyper::Method;
use replication::metadata::access::acl::Acl;
use serde_json::Value;

use super::{
    model::Kind,
    plan::Change,
    settings::{Family, SQS_RETENTION, TIME_TO_LIVE},
};
use crate::{
    commands::{acl::exact_filter, preview, user},
    connection::http::{Api, Request},
    terminal::output::Progress,
};

const CONCURRENT_REQUESTS: usize = 8;
/// A declaration may wait for the concurrent ones, and for the user's quota.
const HTTP_TIMEOUT: Duration = Duration::from_secs(60);

/// `None` removes a setting.
pub(super) type Edits = BTreeMap<String, Option<String>>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Topics,
    Declare,
    AdoptForSqs,
    AdoptForAmqp,
    /// Before the queues that use these topics for dead letters.
    QueueTopics,
    Connect,
    Configure,
    /// After the overrides that exempt topics from them.
    Defaults,
    /// After the defaults, which a protected topic may not let change.
    Protect,
    Unbind,
    DeleteQueues,
    DeleteRest,
    /// Quotas and ACLs come last, because they also apply to this client.
    Quotas,
    Grant,
    Revoke,
}

pub(super) enum Step {
    CreateTopic(CreatableTopic),
    AddPartitions(i32),
    Alter(Family, Edits),
    DeleteTopic,
    Http(Method, String, Value),
    Quota(QuotaAlteration),
    DeleteUser(DescribeUserScramCredentialsResult),
    Acl(Acl),
}

impl Step {
    pub(super) fn needs_http(&self) -> bool {
        matches!(self, Self::Http(..))
    }
}

/// The steps that can lose records.
pub(super) fn risky_steps(changes: &[Change]) -> Vec<preview::Change> {
    let mut risky = Vec::new();
    for change in changes.iter().filter(|change| change.action != "create") {
        for (phase, step) in &change.steps {
            let name = change.resource.clone();
            risky.push(match step {
                Step::DeleteTopic => preview::Change::DeleteTopic { topic: name },
                Step::Http(..) if *phase == Phase::DeleteQueues => {
                    preview::Change::DeleteQueue { queue: name }
                }
                Step::Http(_, _, body) if change.kind == Kind::SqsQueue => {
                    let Some(settings) = time_to_live_of(&body["attributes"]) else { continue };
                    preview::Change::GroupSettings { group: name, settings }
                }
                Step::Alter(Family::Topic, edits) => {
                    preview::Change::TopicSettings { topic: name, settings: edits.clone() }
                }
                Step::Alter(Family::Group, edits) => {
                    preview::Change::GroupSettings { group: name, settings: edits.clone() }
                }
                Step::Alter(Family::Cluster, edits) => {
                    preview::Change::BrokerSettings { node: None, settings: edits.clone() }
                }
                _ => continue,
            });
        }
    }
    risky
}

/// The setting of a queue that an SQS queue's retention period stands for.
fn time_to_live_of(attributes: &Value) -> Option<Edits> {
    let seconds: u64 = attributes[SQS_RETENTION].as_str()?.parse().ok()?;
    Some(Edits::from([(TIME_TO_LIVE.to_owned(), Some(seconds.saturating_mul(1000).to_string()))]))
}

/// The body of an HTTP response, or null.
type Outcome = Result<Value, Failure>;

fn outcome((code, message): (i16, Option<Str>)) -> Outcome {
    succeeded(code, "rejected", message.as_deref()).map(|()| Value::Null)
}

fn no_result() -> Outcome {
    Err(Failure::local(Exit::Failed, "MALFORMED_ANSWER", "", "the response has no result"))
}

pub(super) struct Target<'a> {
    pub(super) client: &'a Client,
    pub(super) api: Option<Api>,
}

impl Target<'_> {
    /// Has the broker check the steps that depend on no others.
    pub(super) async fn validate(&self, changes: &mut [Change]) -> Vec<Failure> {
        self.run_phases([Phase::Topics, Phase::Defaults, Phase::Quotas].into(), changes, true).await
    }

    /// After a failure, continues only with the changes that delete nothing.
    pub(super) async fn run(&self, changes: &mut [Change]) -> Vec<Failure> {
        self.run_phases(changes.iter().flat_map(|it| &it.steps).map(|it| it.0).collect(), changes, false)
            .await
    }

    async fn run_phases(
        &self,
        phases: BTreeSet<Phase>,
        changes: &mut [Change],
        validate_only: bool,
    ) -> Vec<Failure> {
        let progress = Progress::start("{spinner} {human_pos} steps, {elapsed}");
        let mut done = 0;
        let mut failures: Vec<Failure> = Vec::new();
        for phase in phases {
            let is_due = |change: &Change| {
                let is_held = !failures.is_empty() && (change.deletes_records || change.action == "delete");
                !is_held
                    && change.result != Some("failed")
                    && change.steps.iter().any(|(step_phase, _)| *step_phase == phase)
            };
            let mut due: Vec<_> = changes.iter_mut().filter(|change| is_due(change)).collect();
            // One request is authorized once, so no ACL in it can prevent the others.
            let has_acls = phase >= Phase::Grant;
            for batch in due.chunks_mut(if has_acls { usize::MAX } else { CONCURRENT_REQUESTS }) {
                let mut outcomes = if has_acls {
                    self.send_acls(phase, batch)
                        .await
                        .unwrap_or_else(|failure| vec![Err(failure); batch.len()])
                } else {
                    join_all(batch.iter().map(|change| self.send_steps(phase, change, validate_only))).await
                };
                outcomes.resize_with(batch.len(), no_result);
                for (change, outcome) in batch.iter_mut().zip(outcomes) {
                    if !validate_only || outcome.is_err() {
                        failures.extend(record(change, phase, outcome));
                    }
                    done += 1;
                }
                progress.at(done);
                if failures.iter().any(|it| it.exit() == Exit::Unreachable) {
                    return failures;
                }
            }
        }
        failures
    }

    async fn send_acls(&self, phase: Phase, changes: &[&mut Change]) -> Result<Vec<Outcome>, Failure> {
        let steps = changes.iter().flat_map(|it| &it.steps);
        let acls = steps.filter_map(|(_, step)| if let Step::Acl(acl) = step { Some(acl) } else { None });
        if phase == Phase::Grant {
            let creations = acls.map(|it| AclCreation::from(&AclBinding::from(it))).collect();
            let results = self.client.request_admin(&CreateAclsRequest { creations }).await?.results;
            return Ok(results.into_iter().map(|it| outcome((it.error_code, it.error_message))).collect());
        }
        let request = DeleteAclsRequest { filters: acls.map(exact_filter).collect() };
        let results = self.client.request_admin(&request).await?.filter_results;
        Ok(results.into_iter().map(|it| outcome((it.error_code, it.error_message))).collect())
    }

    async fn send_steps(&self, phase: Phase, change: &Change, validate_only: bool) -> Outcome {
        let mut body = Value::Null;
        for (_, step) in change.steps.iter().filter(|it| it.0 == phase) {
            match self.send(&change.resource, step, validate_only).await {
                // It has ended with its queue.
                Err(failure) if change.action == "delete" && failure.exit() == Exit::NotFound => {}
                // Only the real request can tell, once the protected topics have their new overrides.
                Err(failure)
                    if validate_only
                        && change.awaits_overrides
                        && failure.error_code() == Some(ErrorCode::PolicyViolation) => {}
                outcome => body = outcome?,
            }
        }
        Ok(body)
    }

    async fn send(&self, name: &str, step: &Step, validate_only: bool) -> Outcome {
        let client = self.client;
        let result = match step {
            Step::CreateTopic(topic) => {
                let mut results = client.create_topics(vec![topic.clone()], validate_only).await?;
                results.pop().map(|it| (it.error_code, it.error_message))
            }
            Step::AddPartitions(count) => {
                let mut results = client.add_partitions(&[(name.into(), *count)], validate_only).await?;
                results.pop().map(|it| (it.error_code, it.error_message))
            }
            Step::Alter(family, edits) => {
                let configs: Vec<_> = edits
                    .iter()
                    .map(|(name, value)| AlterableConfig {
                        name: name.as_str().into(),
                        config_operation: value.is_none().into(),
                        value: value.as_deref().map(Str::from),
                    })
                    .collect();
                let resource = AlterConfigsResource {
                    resource_type: family.resource_type(),
                    resource_name: name.into(),
                    configs,
                };
                let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only };
                client
                    .request_admin(&request)
                    .await?
                    .responses
                    .pop()
                    .map(|it| (it.error_code, it.error_message))
            }
            Step::Quota(quota) => {
                let request = AlterClientQuotasRequest { entries: vec![quota.clone()], validate_only };
                client
                    .request_admin(&request)
                    .await?
                    .entries
                    .pop()
                    .map(|it| (it.error_code, it.error_message))
            }
            Step::DeleteTopic => {
                let is_final = false;
                client
                    .delete_topics([name], is_final)
                    .await?
                    .pop()
                    .map(|it| (it.error_code, it.error_message))
            }
            Step::DeleteUser(known) => return user::delete(client, known).await.map(|()| Value::Null),
            Step::Http(method, path, body) => {
                let body = if body.is_null() { String::new() } else { body.to_string() };
                let mut request = Request::new(method.clone(), path.clone()).body(body);
                request.timeout = HTTP_TIMEOUT;
                return self.api.as_ref().expect("connected for such steps").call(name, request).await;
            }
            Step::Acl(_) => unreachable!("ACLs are sent together"),
        };
        result.map_or_else(no_result, outcome)
    }
}

fn record(change: &mut Change, phase: Phase, outcome: Outcome) -> Option<Failure> {
    match outcome {
        Ok(body) => {
            // The broker chooses the topic of an AMQP queue.
            if let Some(topic) = body["topic"].as_str() {
                change.resource = topic.to_owned();
            }
            change.result =
                Some(if change.steps.iter().any(|it| it.0 > phase) { "partly applied" } else { "applied" });
            None
        }
        Err(cause) => {
            change.result = Some("failed");
            let message = format!("{} '{}': {}", change.kind.name(), change.name, cause.message);
            // `Usage` would promise that nothing was done.
            let exit = if cause.exit() == Exit::Usage { Exit::Failed } else { cause.exit() };
            let mut failure = Failure::local(exit, &cause.name, &change.name, message);
            failure.code = cause.code;
            Some(failure)
        }
    }
}
