//! Definitions and ACLs, for the `mirror` crate.

use std::collections::BTreeSet;

use alluvium_service_core::{broker::BrokerInternals, error::ServiceError, lock};
use futures_util::future::BoxFuture;
use replication::metadata::access::acl::Acl;

pub use crate::definitions::{
    Definitions, DefinitionsRequest, DefinitionsResponse, export::export_definitions,
};
use crate::{Mirrors, acls, api::host::Host, definitions::reconcile, view::Mirror};

impl Host {
    /// Changes with every change of this cluster's metadata.
    pub fn metadata_offset(&self) -> i64 {
        self.0.node().metadata().next_offset
    }

    /// Those at the source that have offsets in the mirrored topics.
    pub fn share_groups(&self, mirror: &str) -> BTreeSet<String> {
        let reports = lock(&self.0.state::<Mirrors>().reports);
        reports.get(mirror).map(|report| report.share_groups.clone()).unwrap_or_default()
    }

    pub fn definitions_request(&self, mirror: &Mirror) -> DefinitionsRequest {
        DefinitionsRequest::new(&self.0, mirror, self.share_groups(&mirror.name))
    }

    /// Copies the definitions with which the source has answered `request`. Returns what cannot be copied.
    pub fn follow_definitions<'a>(
        &'a self,
        mirror: &'a str,
        request: &'a DefinitionsRequest,
        source: &'a Definitions,
    ) -> BoxFuture<'a, Result<Vec<String>, ServiceError>> {
        Box::pin(reconcile::follow(&self.0, mirror, request, source))
    }

    /// Adds and removes ACLs. `source` must be all that the source has.
    pub fn follow_acls<'a>(
        &'a self,
        mirror: &'a str,
        source: BTreeSet<Acl>,
    ) -> BoxFuture<'a, Result<(), ServiceError>> {
        Box::pin(acls::follow(&self.0, mirror, source))
    }
}

impl Mirror {
    /// The mirrored topics that are job queues at the source.
    pub fn job_queues(&self) -> impl Iterator<Item = &str> {
        let queues = self
            .copied()
            .filter(|topic| topic.stored.safeguards.as_ref().is_some_and(|known| known.has_jobs));
        queues.map(|topic| &**topic.name())
    }
}
