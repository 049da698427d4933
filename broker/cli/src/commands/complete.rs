//! Shell completion of topic and group names, fetched from the configured brokers.

use std::time::Duration;

use alluvium_cli_connection::settings::{GlobalArgs, Settings};
use alluvium_cli_terminal::output::process_env;
use alluvium_client::{Client, failure::Failure};
use alluvium_config::config_files;
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};

/// Kept short because the user's shell blocks during completion.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(1);

/// What an argument names.
#[derive(Clone, Copy)]
enum Kind {
    Topic,
    Group,
}

/// Adds completion to every GROUP argument, and to every TOPIC argument that names an existing topic.
pub fn with_candidates(command: clap::Command) -> clap::Command {
    let creates = command.get_name() == "create";
    let offer = |kind| ArgValueCandidates::new(move || candidates(kind));
    command
        .mut_args(|arg| match arg.get_value_names() {
            Some([name]) if name == "TOPIC" && !creates => arg.add(offer(Kind::Topic)),
            Some([name]) if name == "GROUP" => arg.add(offer(Kind::Group)),
            _ => arg,
        })
        .mut_subcommands(with_candidates)
}

/// Lists the names of topics or groups. Empty if no broker responds.
fn candidates(kind: Kind) -> Vec<CompletionCandidate> {
    let Ok(settings) = Settings::gather(&GlobalArgs::default(), &process_env, &config_files(&process_env))
    else {
        return Vec::new();
    };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };

    match runtime.block_on(async { tokio::time::timeout(COMPLETION_TIMEOUT, names(&settings, kind)).await }) {
        Ok(Ok(names)) => names.into_iter().map(CompletionCandidate::new).collect(),
        Ok(Err(_)) | Err(_) => Vec::new(),
    }
}

async fn names(settings: &Settings, kind: Kind) -> Result<Vec<String>, Failure> {
    let client = Client::connect(settings).await?;

    match kind {
        Kind::Topic => {
            let topics = client.metadata(None).await?.topics.into_iter().filter(|topic| !topic.is_internal);
            Ok(topics.filter_map(|topic| topic.name.map(|name| name.to_string())).collect())
        }
        Kind::Group => {
            let (groups, _failures) = client.groups().await?;
            Ok(groups.into_keys().collect())
        }
    }
}
