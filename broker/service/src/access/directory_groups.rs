//! Decides whether the groups in tokens apply, and which are stored. They need a feature level, because an older node would ignore a group's deny ACL.

use std::{
    sync::{
        Weak,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::groups::{DirectoryGroups, GROUP};
use replication::metadata::{MetadataImage, access::acl::Permission, features::ACL_GROUPS};

use crate::{broker::Broker, context::Context, feature_levels};

/// A check visits all ACLs.
const CHECK_INTERVAL_MS: i64 = 5000;
const WARNING_INTERVAL_MS: i64 = 600_000;
const FIRST_RETRY: Duration = Duration::from_millis(100);
const MAX_RETRY: Duration = Duration::from_secs(5);

pub(super) fn register(broker: &mut Broker) {
    if broker.config.reads_token_groups() {
        broker.add_task("level of directory groups", raise_level);
    }
}

/// `groups`, or none while the level is not raised.
pub(crate) fn in_effect<'a>(image: &MetadataImage, groups: &'a DirectoryGroups) -> &'a DirectoryGroups {
    if groups.is_empty() || image.features.level(ACL_GROUPS) > 0 { groups } else { DirectoryGroups::NONE }
}

/// The form in which a route, a schedule or a will keeps its author's groups. A schedule has only 6 KiB in the metadata.
pub(crate) fn to_store(broker: &Broker, groups: &DirectoryGroups) -> DirectoryGroups {
    in_effect(&broker.node.metadata(), groups).shortened()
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

async fn raise_level(broker: Weak<Broker>) {
    let mut pause = FIRST_RETRY;
    let mut last_reason = String::new();
    while let Some(broker) = broker.upgrade() {
        if let Err(error) = feature_levels::raise(&broker, (ACL_GROUPS, 1)).await {
            let is_lasting = error.error == ErrorCode::UnsupportedVersion || pause == MAX_RETRY;
            if is_lasting && error.reason != last_reason {
                tracing::warn!(
                    "the groups in tokens are ignored until {ACL_GROUPS} is raised: {}",
                    error.reason
                );
                last_reason = error.reason;
            }
        }

        drop(broker);
        tokio::time::sleep(pause).await;
        pause = MAX_RETRY.min(2 * pause);
    }
}
