//! Sends the steps of a plan, in the order of their dependencies.

use std::collections::BTreeSet;

use alluvium_cli_connection::http::Api;
use alluvium_cli_terminal::output::Progress;
use alluvium_client::{
    Client,
    connection::succeeded,
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        alter_client_quotas::AlterClientQuotasRequest,
        create_acls::{AclCreation, CreateAclsRequest},
        delete_acls::DeleteAclsRequest,
        incremental_alter_configs::{AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest},
    },
};
use alluvium_security::acl_binding::AclBinding;
use futures_util::future::join_all;

use super::{
    change::{Action, Change, Edits, Phase, Status, Step},
    settings::Family,
};
use crate::commands::{acl::exact_filter, user};

const CONCURRENT_REQUESTS: usize = 8;

/// The result of a step. The declaration of an AMQP queue returns the topic that the broker chose for it.
type Outcome = Result<Option<String>, Failure>;

/// The cluster to which changes are applied.
pub(super) struct Target<'a> {
    pub(super) client: &'a Client,
    /// Present if any step needs it.
    pub(super) api: Option<Api>,
}

impl Target<'_> {
    /// Has the broker check the steps that depend on no others.
    pub(super) async fn validate(&self, changes: &mut [Change]) -> Vec<Failure> {
        let phases = BTreeSet::from([Phase::Topics, Phase::Defaults, Phase::Quotas]);
        let validate_only = true;
        self.run_phases(phases, changes, validate_only).await
    }

    /// Applies the changes. After a failure, continues only with those that delete nothing.
    pub(super) async fn run(&self, changes: &mut [Change]) -> Vec<Failure> {
        let phases = changes.iter().flat_map(|change| &change.steps).map(|(phase, _)| *phase).collect();
        let validate_only = false;
        self.run_phases(phases, changes, validate_only).await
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
            let has_failures = !failures.is_empty();
            let mut due: Vec<_> =
                changes.iter_mut().filter(|change| is_due(change, phase, has_failures)).collect();

            // One request is authorized once, so no ACL in it can prevent the others.
            let batch_size = if phase.has_acls() { usize::MAX } else { CONCURRENT_REQUESTS };
            for batch in due.chunks_mut(batch_size) {
                let outcomes = self.send_batch(phase, batch, validate_only).await;
                for (change, outcome) in batch.iter_mut().zip(outcomes) {
                    match outcome {
                        Ok(_) if validate_only => {}
                        Ok(topic) => record_success(change, phase, topic),
                        Err(cause) => failures.push(record_failure(change, &cause)),
                    }
                    done += 1;
                }

                progress.at(done);
                if failures.iter().any(|failure| failure.exit() == Exit::Unreachable) {
                    return failures;
                }
            }
        }
        failures
    }

    /// Sends the steps that these changes have in `phase`, and returns one outcome for each change.
    async fn send_batch(&self, phase: Phase, batch: &[&mut Change], validate_only: bool) -> Vec<Outcome> {
        let mut outcomes = if phase.has_acls() {
            self.send_acls(phase, batch).await.unwrap_or_else(|failure| vec![Err(failure); batch.len()])
        } else {
            join_all(batch.iter().map(|change| self.send_steps(phase, change, validate_only))).await
        };
        outcomes.resize_with(batch.len(), no_result);
        outcomes
    }

    async fn send_acls(&self, phase: Phase, changes: &[&mut Change]) -> Result<Vec<Outcome>, Failure> {
        let steps = changes.iter().flat_map(|change| &change.steps);
        let acls = steps.filter_map(|(_, step)| if let Step::Acl(acl) = step { Some(acl) } else { None });

        if phase == Phase::Grant {
            let creations = acls.map(|acl| AclCreation::from(&AclBinding::from(acl))).collect();
            let results = self.client.request_admin(&CreateAclsRequest { creations }).await?.results;
            return Ok(results
                .into_iter()
                .map(|result| outcome(result.error_code, result.error_message))
                .collect());
        }

        let request = DeleteAclsRequest { filters: acls.map(exact_filter).collect() };
        let results = self.client.request_admin(&request).await?.filter_results;
        Ok(results.into_iter().map(|result| outcome(result.error_code, result.error_message)).collect())
    }

    /// Sends a change's steps of one phase, until one fails.
    async fn send_steps(&self, phase: Phase, change: &Change, validate_only: bool) -> Outcome {
        let mut topic = None;
        for step in change.steps_in(phase) {
            match self.send(&change.resource, step, validate_only).await {
                // It was deleted with its queue.
                Err(failure) if change.action == Action::Delete && failure.exit() == Exit::NotFound => {}
                // Only the real request can tell, once the protected topics have their new overrides.
                Err(failure)
                    if validate_only
                        && change.awaits_overrides
                        && failure.error_code() == Some(ErrorCode::PolicyViolation) => {}
                outcome => topic = outcome?,
            }
        }
        Ok(topic)
    }

    /// Sends one step for the topic or group `name`.
    async fn send(&self, name: &str, step: &Step, validate_only: bool) -> Outcome {
        let client = self.client;
        let reported = match step {
            Step::CreateTopic(topic) => {
                let mut results = client.create_topics(vec![topic.clone()], validate_only).await?;
                results.pop().map(|result| outcome(result.error_code, result.error_message))
            }
            Step::AddPartitions(count) => {
                let mut results = client.add_partitions(&[(name.into(), *count)], validate_only).await?;
                results.pop().map(|result| outcome(result.error_code, result.error_message))
            }
            Step::Alter(family, edits) => {
                let resources = vec![alteration(*family, name, edits)];
                let request = IncrementalAlterConfigsRequest { resources, validate_only };
                let mut results = client.request_admin(&request).await?.responses;
                results.pop().map(|result| outcome(result.error_code, result.error_message))
            }
            Step::Quota(quota) => {
                let request = AlterClientQuotasRequest { entries: vec![quota.clone()], validate_only };
                let mut results = client.request_admin(&request).await?.entries;
                results.pop().map(|result| outcome(result.error_code, result.error_message))
            }
            Step::DeleteTopic => {
                let is_final = false;
                let mut results = client.delete_topics([name], is_final).await?;
                results.pop().map(|result| outcome(result.error_code, result.error_message))
            }
            Step::DeleteUser(known) => return user::delete(client, known).await.map(|()| None),
            Step::Http(step) => {
                let api = self.api.as_ref().expect("connected for such steps");
                return step.send(api, name).await;
            }
            Step::Acl(_) => unreachable!("ACLs are sent together"),
        };
        reported.unwrap_or_else(no_result)
    }
}

/// Whether a change has steps to send in `phase`. After any failure, changes that delete something are held back.
fn is_due(change: &Change, phase: Phase, has_failures: bool) -> bool {
    let is_held = has_failures && (change.deletes_records || change.action == Action::Delete);
    !is_held && change.status != Some(Status::Failed) && change.steps_in(phase).next().is_some()
}

fn alteration(family: Family, resource: &str, edits: &Edits) -> AlterConfigsResource {
    let configs = edits.iter().map(|(name, value)| AlterableConfig {
        name: name.as_str().into(),
        // SET is 0, and DELETE is 1.
        config_operation: value.is_none().into(),
        value: value.as_deref().map(Str::from),
    });
    AlterConfigsResource {
        resource_type: family.resource_type(),
        resource_name: resource.into(),
        configs: configs.collect(),
    }
}

fn outcome(error_code: i16, message: Option<Str>) -> Outcome {
    succeeded(error_code, "rejected", message.as_deref())?;
    Ok(None)
}

fn no_result() -> Outcome {
    Err(Failure::local(Exit::Failed, "MALFORMED_ANSWER", "", "the response has no result"))
}

fn record_success(change: &mut Change, phase: Phase, chosen_topic: Option<String>) {
    if let Some(topic) = chosen_topic {
        change.resource = topic;
    }

    let has_later_steps = change.steps.iter().any(|(step_phase, _)| *step_phase > phase);
    change.status = Some(if has_later_steps { Status::PartlyApplied } else { Status::Applied });
}

/// Marks the change as failed, and returns the failure to report.
fn record_failure(change: &mut Change, cause: &Failure) -> Failure {
    change.status = Some(Status::Failed);

    let message = format!("{} '{}': {}", change.kind.name(), change.name, cause.message);
    // `Usage` would promise that nothing was done.
    let exit = if cause.exit() == Exit::Usage { Exit::Failed } else { cause.exit() };
    let mut failure = Failure::local(exit, &cause.name, &change.name, message);
    failure.code = cause.code;
    failure
}
