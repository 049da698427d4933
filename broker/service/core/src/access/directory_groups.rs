//! The directory groups in tokens. They always apply on this node, but a node of 0.3.0 waits for their feature level.

use std::{
    sync::{
        Weak,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::groups::GROUP;
use replication::metadata::{access::acl::Permission, features::ACL_GROUPS};

use crate::{
    broker::{Broker, BrokerInternals},
    context::Context,
    feature_levels,
};

/// A check visits all ACLs.
const CHECK_INTERVAL_MS: i64 = 5000;
const WARNING_INTERVAL_MS: i64 = 600_000;
const FIRST_RETRY: Duration = Duration::from_millis(100);
const MAX_RETRY: Duration = Duration::from_secs(5);

pub(super) fn register(broker: &mut Broker) {
    broker.add_task("level of directory groups", raise_level);
}

/// Call this when a token has authenticated a client. A wrong name of the claim would otherwise go unnoticed.
pub(super) fn warn_if_missing(broker: &Broker, context: &Context) {
    static NEXT_CHECK_MS: AtomicI64 = AtomicI64::new(0);
    let now_ms = broker.clock.now_ms();
    if !context.groups.is_empty() || now_ms < NEXT_CHECK_MS.load(Ordering::Relaxed) {
        return;
    }

    let image = broker.node.metadata();
    let denial = image
        .access
        .acls
        .iter()
        .find(|acl| acl.permission == Permission::Deny && acl.principal.starts_with(GROUP));
    NEXT_CHECK_MS.store(
        now_ms + if denial.is_some() { WARNING_INTERVAL_MS } else { CHECK_INTERVAL_MS },
        Ordering::Relaxed,
    );
    if let Some(denial) = denial {
        tracing::warn!(
            user = context.principal.name(),
            acl = denial.to_string(),
            "a token has no groups, so no group's deny ACL applies to it: if its user has some, check \
             sasl.oauthbearer.groups.claim.name on this node"
        );
    }
}

/// Asks a controller of 0.3.0 for the level. Any other controller raises it by itself.
async fn raise_level(broker: Weak<Broker>) {
    let mut pause = FIRST_RETRY;
    let mut last_reason = String::new();
    while let Some(broker) = broker.upgrade() {
        if !broker.config().reads_token_groups() {
            drop(broker);
            tokio::time::sleep(MAX_RETRY).await;
            continue;
        }

        let Err(error) = feature_levels::raise(&broker, (ACL_GROUPS, 1)).await else { return };
        if error.error == ErrorCode::UnsupportedVersion && error.reason != last_reason {
            tracing::warn!(
                "older nodes ignore the groups in tokens until {ACL_GROUPS} is raised: {}",
                error.reason
            );
            last_reason = error.reason;
        }

        drop(broker);
        tokio::time::sleep(pause).await;
        pause = MAX_RETRY.min(2 * pause);
    }
}
