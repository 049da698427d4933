//! Shell completion of topic and group names, fetched from the configured brokers.

use std::{sync::Arc, time::Duration};

use alluvium_client::{Client, failure::Failure};
use alluvium_config::config_files;
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};

use crate::{
    connection::settings::{GlobalArgs, Settings},
    terminal::output::process_env,
};

/// Kept short because the user's shell blocks during completion.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);

/// Adds completion to every GROUP argument, and to every TOPIC argument that names an existing topic.
pub fn with_candidates(command: clap::Command) -> clap::Command {
    let creates = command.get_name() == "create";
    let offer = |groups| ArgValueCandidates::new(move || candidates(groups));
    command
        .mut_args(|arg| match arg.get_value_names() {
            Some([name]) if name == "TOPIC" && !creates => arg.add(offer(false)),
            Some([name]) if name == "GROUP" => arg.add(offer(true)),
            _ => arg,
        })
        .mut_subcommands(with_candidates)
}

/// Lists group names if `groups` is set, otherwise topic names. Empty if no broker responds.
fn candidates(groups: bool) -> Vec<CompletionCandidate> {
    let Ok(settings) = Settings::gather(&GlobalArgs::default(), &process_env, &config_files(&process_env))
    else {
        return Vec::new();
    };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };
    let names =
        runtime.block_on(async { tokio::time::timeout(COMPLETION_TIMEOUT, names(&settings, groups)).await });
    names.into_iter().flatten().flatten().map(CompletionCandidate::new).collect()
}

async fn names(settings: &Settings, groups: bool) -> Result<Vec<String>, Failure> {
    let client: Arc<Client> = Client::connect(settings).await?;
    if !groups {
        let topics = client.metadata(None).await?.topics.into_iter().filter(|topic| !topic.is_internal);
        return Ok(topics.filter_map(|topic| topic.name.map(|name| name.to_string())).collect());
    }
    Ok(client.groups().await?.0.into_keys().collect())
}
