//! The controller's work for one mirror. It copies topics, group offsets, ACLs and the definitions of queues (their
//! settings, schedules and declarations), and looks for writes at the source after a promotion or a failover. Each of
//! these loops has its own connections, so that none waits for another.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join_all};
use tokio::time::Instant;

use crate::{
    copying::{
        Context, TICK, acls, definitions::DefinitionCopier, late_writes, offsets, source::Source, topics,
    },
    view::MirroredTopic,
};

const TOPICS_INTERVAL: Duration = Duration::from_secs(5);
/// Shorter than the time for which a promotion watches the source, so that it ends with current definitions and ACLs.
const DEFINITIONS_INTERVAL: Duration = Duration::from_secs(2);
/// After an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(context: Arc<Context>) {
    join_all([
        follow_topics(&context).boxed(),
        offsets::run(&context).boxed(),
        late_writes::watch(&context).boxed(),
        follow_definitions(&context).boxed(),
        follow_acls(&context).boxed(),
    ])
    .await;
}

async fn follow_topics(context: &Context) {
    let source = context.source();
    loop {
        let error = topics::follow(context, &source).await.err();
        let interval = if error.is_some() { RETRY_INTERVAL } else { TOPICS_INTERVAL };
        context.report(|report| {
            match (&report.error, &error) {
                (None, Some(reason)) => {
                    tracing::warn!(mirror = context.name, "the source cannot be read: {reason}")
                }
                (Some(_), None) => tracing::info!(mirror = context.name, "the source responds again"),
                _ => {}
            }
            report.error = error;
        });
        tokio::time::sleep(interval).await;
    }
}

async fn follow_definitions(context: &Context) {
    let source = context.source();
    let mut copier = DefinitionCopier::default();
    loop {
        let subjects = Subjects::of(context);
        let problems = match context.mirror().filter(|mirror| mirror.follows_source()) {
            Some(mirror) => copier.follow(context, &source, &mirror).await,
            None => Ok(Vec::new()),
        };

        let error = problems.as_ref().err().map(|reason| format!("definitions are not copied: {reason}"));
        let problems = problems.unwrap_or_else(|_| error.iter().cloned().collect());
        context.report(|report| {
            warn_of_new(context, &report.definition_problems, &problems);
            report.definition_problems = problems;
            report.definitions_error = error;
        });
        subjects.wait_for_change(context).await;
    }
}

async fn follow_acls(context: &Context) {
    if !context.settings.follows_acls {
        return context.report(|report| {
            report.acl_problems.clear();
            report.acls_error = None;
        });
    }

    let source = context.source();
    loop {
        let subjects = Subjects::of(context);
        let problems = copy_acls(context, &source).await;

        let error = problems.as_ref().err().map(|reason| format!("ACLs are not copied: {reason}"));
        let problems = problems.unwrap_or_else(|_| error.iter().cloned().collect());
        context.report(|report| {
            warn_of_new(context, &report.acl_problems, &problems);
            report.acl_problems = problems;
            report.acls_error = error;
        });
        subjects.wait_for_change(context).await;
    }
}

/// Returns what cannot be copied.
async fn copy_acls(context: &Context, source: &Source) -> Result<Vec<String>, String> {
    if !context.mirror().is_some_and(|mirror| mirror.follows_source()) {
        return Ok(Vec::new());
    }

    let acls = acls::read(source).await?;
    crate::acls::follow(&context.broker, &context.name, acls.valid)
        .boxed()
        .await
        .map_err(|error| error.reason)?;
    Ok(acls.problems)
}

fn warn_of_new(context: &Context, earlier: &[String], problems: &[String]) {
    if let Some(first) = problems.first()
        && earlier.first() != Some(first)
    {
        tracing::warn!(mirror = context.name, problems = problems.len(), "{first}");
    }
}

/// The counts whose change starts the next copy of definitions and ACLs at once, so that a new queue or a promotion
/// does not wait for the interval.
#[derive(Default, PartialEq)]
struct Subjects {
    topics: usize,
    promoting: usize,
    share_groups: usize,
}

impl Subjects {
    fn of(context: &Context) -> Self {
        let Some(mirror) = context.mirror() else { return Self::default() };
        let is_promoting = |topic: &&Arc<MirroredTopic>| topic.promotion().is_some();
        let mut share_groups = 0;
        context.report(|report| share_groups = report.share_groups.len());
        Self {
            topics: mirror.topics.len(),
            promoting: mirror.copied().filter(is_promoting).count(),
            share_groups,
        }
    }

    /// Waits for at most `DEFINITIONS_INTERVAL`.
    async fn wait_for_change(self, context: &Context) {
        let deadline = Instant::now() + DEFINITIONS_INTERVAL;
        loop {
            tokio::time::sleep(TICK).await;
            if Instant::now() >= deadline || Self::of(context) != self {
                return;
            }
        }
    }
}
