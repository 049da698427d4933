//! Decides whether the groups in tokens apply, and which are stored. They need a feature level, because an older node would ignore a group's deny ACL.

use std::{sync::Weak, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_security::{
    authorizer::Authorizer,
    groups::{DirectoryGroups, GROUP},
};
use replication::metadata::{MetadataImage, features::ACL_GROUPS};

use crate::{broker::Broker, feature_levels};

/// A schedule or an SQS queue has 6 KiB in the metadata.
const MAX_WHOLE_LIST_BYTES: usize = 1024;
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

/// The groups that a route, a schedule or a will keeps of its author's. Of a long list, those that no ACL names are left out.
pub(crate) fn to_store(broker: &Broker, groups: &DirectoryGroups) -> DirectoryGroups {
    let image = broker.node.metadata();
    let groups = in_effect(&image, groups);
    if groups.to_string().len() <= MAX_WHOLE_LIST_BYTES {
        return groups.clone();
    }

    let in_acls = image.access.acls.patterns().flat_map(|acls| acls.keys()).map(|principal| &**principal);
    let super_groups = broker.config.security.authorizer.iter().flat_map(Authorizer::super_groups);
    let named = in_acls.chain(super_groups).filter(|principal| groups.contains(principal));
    DirectoryGroups::new(named.filter_map(|principal| principal.strip_prefix(GROUP)))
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
