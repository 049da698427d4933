//! The controller's work for one mirror. The loops have their own connections, so that none waits for another.

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt, future::join};

use crate::{Context, late_writes, offsets, topics};

const TOPICS_INTERVAL: Duration = Duration::from_secs(5);
/// After an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(context: Arc<Context>) {
    let groups_and_writes = join(offsets::run(&context).boxed(), late_writes::watch(&context).boxed());
    join(follow_topics(&context).boxed(), groups_and_writes).await;
}

async fn follow_topics(context: &Context) {
    let source = context.source();
    loop {
        let error = topics::follow(context, &source).await.err();
        let interval = if error.is_some() { RETRY_INTERVAL } else { TOPICS_INTERVAL };
        context.host.report(&context.name, |report| {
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
