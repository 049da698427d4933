//! The cluster that `topic copy` reads from, and the one that it writes to.

use std::sync::Arc;

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::notice::warn;
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use clap::Args;

use super::CopyArgs;
use crate::commands::schema::ids::Location;

#[derive(Args)]
pub(super) struct ClusterArgs {
    /// Read from this profile's cluster, which may be Kafka
    #[arg(long, value_name = "NAME", conflicts_with = "url")]
    from_profile: Option<String>,
    /// Write to this profile's cluster, which may be Kafka 4.0 or later
    #[arg(long, value_name = "NAME", conflicts_with = "url")]
    to_profile: Option<String>,
    /// The source's schema registry, as http://USER:PASSWORD@HOST:8081, also in ALLUVIUM_FROM_REGISTRY [default: that of its brokers]
    #[arg(long, value_name = "URL", conflicts_with = "url")]
    from_registry: Option<String>,
    /// The target's schema registry, also in ALLUVIUM_TO_REGISTRY [default: that of its brokers]
    #[arg(long, value_name = "URL", conflicts_with = "url")]
    to_registry: Option<String>,
}

impl ClusterArgs {
    pub(super) fn has_profile(&self) -> bool {
        self.from_profile.is_some() || self.to_profile.is_some()
    }
}

pub(super) struct Clusters<'a> {
    context: &'a Context,
    source_profile: Option<Context>,
    target_profile: Option<Context>,
    pub(super) source: Arc<Client>,
    pub(super) target: Arc<Client>,
    /// Two profiles may lead to one cluster.
    pub(super) are_same: bool,
    /// What sends a command in a hint to the target.
    pub(super) target_flag: String,
}

impl<'a> Clusters<'a> {
    pub(super) async fn connect(context: &'a Context, arguments: &ClusterArgs) -> Result<Self, Failure> {
        let of_profile =
            |name: &Option<String>| name.as_deref().map(|name| context.with_profile(name)).transpose();
        let source_profile = of_profile(&arguments.from_profile)?;
        let target_profile = of_profile(&arguments.to_profile)?;
        for warning in
            source_profile.iter().chain(&target_profile).flat_map(|profile| &profile.settings.warnings)
        {
            warn(warning);
        }

        let source = Client::connect(&source_profile.as_ref().unwrap_or(context).settings).await?;
        let mut target = Arc::clone(&source);
        let mut are_same = true;
        if arguments.has_profile() {
            target = Client::connect(&target_profile.as_ref().unwrap_or(context).settings).await?;
            are_same = is_one_cluster(&source, &target).await?;
            require_transactions(&target).await?;
        }
        let target_flag =
            arguments.to_profile.as_ref().map(|name| format!(" --profile {name}")).unwrap_or_default();
        Ok(Self { context, source_profile, target_profile, source, target, are_same, target_flag })
    }

    pub(super) fn source_registry(&'a self, arguments: &'a CopyArgs) -> Location<'a> {
        let context = self.source_profile.as_ref().unwrap_or(self.context);
        Location { context, urls: &arguments.urls, separate: arguments.clusters.from_registry.as_deref() }
    }

    pub(super) fn target_registry(&'a self, arguments: &'a CopyArgs) -> Location<'a> {
        let context = self.target_profile.as_ref().unwrap_or(self.context);
        Location { context, urls: &arguments.urls, separate: arguments.clusters.to_registry.as_deref() }
    }

    /// Whether a schema ID means the same on both sides.
    pub(super) fn share_registry(&self, arguments: &CopyArgs) -> bool {
        let ClusterArgs { from_registry, to_registry, .. } = &arguments.clusters;
        from_registry == to_registry && (self.are_same || from_registry.is_some())
    }
}

/// A restored backup has the ID of its original, but other brokers.
async fn is_one_cluster(source: &Client, target: &Client) -> Result<bool, Failure> {
    let source = source.metadata(Some(&[])).await?;
    let target = target.metadata(Some(&[])).await?;
    let is_shared =
        |host: &str, port| target.brokers.iter().any(|other| *other.host == *host && other.port == port);
    Ok(source.cluster_id == target.cluster_id
        && source.brokers.iter().any(|broker| is_shared(&broker.host, broker.port)))
}

/// The checkpoint needs the transaction protocol of KIP-890.
async fn require_transactions(target: &Client) -> Result<(), Failure> {
    let features = target.features().await?.finalized_features;
    if features
        .iter()
        .any(|feature| &*feature.name == "transaction.version" && feature.max_version_level >= 2)
    {
        return Ok(());
    }
    let message =
        "the target cannot store the copy's progress: it needs transaction.version=2, as in Kafka 4.0";
    Err(Failure::local(Exit::Failed, "UNSUPPORTED_VERSION", "--to-profile", message))
}
