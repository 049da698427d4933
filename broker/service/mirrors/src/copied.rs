//! What the copying of definitions and of ACLs has in common: marking the copies, and reporting what was not copied.
//!
//! Definitions are what makes a topic a queue: its group's settings, its schedules, and its AMQP and SQS declarations.
//! A mark is a metadata entry which says that a definition or an ACL is a mirror's copy:
//!
//! ```text
//!  copied/NAME/definition/DIGEST    `definitions::item::Mark`, until the mirror is deleted
//!  copied/NAME/acl/DIGEST           `acls::Mark`, likewise
//! ```
//!
//! NAME is the mirror's. DIGEST is the [`digest`] of the JSON that identifies the copy: a definition's `Item` (not its
//! content), or an ACL's whole `Mark`.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    rpc::{Call, CallId, routing::RouteTarget},
};
use replication::metadata::{MetadataImage, mirrors::MirrorEdits};
use serde::{Deserialize, Serialize};
use siphasher::sip128::SipHasher13;

use super::{
    Mirrors,
    report::MirrorStatus,
    stored,
    view::{self, Mirror},
};

pub(super) const ROOT: &str = "copied/";
/// The most copies in one step. Copies are written in steps, each of which is one metadata commit. A step must fit into
/// one metadata batch, so that a copy and its mark are never apart.
pub(super) const MAX_STEP_ITEMS: usize = 200;
/// A step also ends once it has this many bytes.
pub(super) const MAX_STEP_BYTES: usize = 128 << 10;
/// The status lists this many problems of each kind, and counts the others.
const MAX_LISTED_PROBLEMS: usize = 20;

pub(super) fn digest(bytes: &[u8]) -> String {
    format!("{:032x}", SipHasher13::new().hash(bytes).as_u128())
}

/// The start of the keys of a mirror's marks of one kind.
pub(super) fn prefix(mirror: &str, kind: &str) -> String {
    format!("{ROOT}{mirror}/{kind}/")
}

/// Makes the copies of a deleted mirror this cluster's own.
pub(super) fn forget(image: &MetadataImage, mirror: &str, edits: &mut MirrorEdits) {
    let prefix = format!("{ROOT}{mirror}/");
    edits.removed.extend(stored::under(image, &prefix).map(|(rest, _)| format!("{prefix}{rest}")));
}

impl Mirror {
    /// Whether definitions and ACLs follow the source. That ends when the last topic is promoted or failed over.
    pub fn follows_source(&self) -> bool {
        let awaits_first_topic = self.adds_topics() && self.topics.is_empty() && self.stopped.is_empty();
        awaits_first_topic || self.copied().next().is_some()
    }
}

/// Asks the controller why some definitions or ACLs of a mirror are not copied.
///
/// Despite its name, it returns no definitions, only a message for each problem, up to `MAX_LISTED_PROBLEMS` of each kind.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct DescribeDefinitions {
    mirror: String,
}

impl Call for DescribeDefinitions {
    type Response = Vec<String>;
    const ID: CallId = CallId::Plain(178);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<String>, ServiceError> {
        if !broker.node().handles_metadata_changes() {
            return Err(ErrorCode::NotController.into());
        }

        let is_followed =
            view::current(broker).mirrors.get(&self.mirror).is_some_and(|mirror| mirror.follows_source());
        let reports = lock(&broker.state::<Mirrors>().reports);
        let Some(report) = reports.get(&self.mirror).filter(|_| is_followed) else { return Ok(Vec::new()) };

        let mut listed = Vec::new();
        for problems in [&report.definition_problems, &report.acl_problems] {
            listed.extend(problems.iter().take(MAX_LISTED_PROBLEMS).cloned());
            if problems.len() > MAX_LISTED_PROBLEMS {
                listed.push(format!("{} more are not copied", problems.len() - MAX_LISTED_PROBLEMS));
            }
        }
        Ok(listed)
    }
}

/// Fills in `definition_problems`, which `DescribeMirrors` leaves out.
pub(super) async fn add_problems(
    broker: &Arc<Broker>,
    mirrors: &mut [MirrorStatus],
) -> Result<(), ServiceError> {
    for mirror in mirrors {
        let call = DescribeDefinitions { mirror: mirror.name.clone() };
        mirror.definition_problems = call.send_with_retries(broker, RouteTarget::Controller).await?;
    }
    Ok(())
}
