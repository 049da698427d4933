//! `alluvium bundle`: collects diagnostics for a bug report into one archive.
//!
//! Runs the CLI commands that describe a cluster and queries the brokers' admin HTTP endpoints. The cluster is likely
//! to be unhealthy, so parts that cannot be collected are listed as missing and the rest is still written.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use alluvium_cli_connection::{
    context::Context,
    settings::{COMMAND_CONFIG_VARIABLE, NO_PROFILE, SECURITY_KEYS, Settings},
};
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_security::tls;
use clap::Args;
use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};

/// The commands to run, as (file name in the archive, command line).
const COMMANDS: [(&str, &str); 11] = [
    ("cluster-info.json", "cluster info"),
    ("cluster-health.json", "cluster health"),
    ("cluster-quorum.json", "cluster quorum"),
    ("cluster-moves.json", "cluster moves"),
    ("cluster-features.json", "cluster features"),
    ("topics.json", "topic list"),
    ("partitions.json", "topic describe *"),
    ("groups.json", "group list"),
    ("lag.json", "group lag"),
    ("api-versions.json", "api versions"),
    ("version.txt", "--version"),
];

/// Paths fetched from each broker's admin HTTP endpoint.
const PATHS: [&str; 4] = ["healthz", "readyz", "metrics", "events"];

const HTTPS: &str = "https://";

/// Number of systemd journal lines to include.
const LOG_LINES: &str = "20000";

/// Marks the line in which a new server shows its first password.
const PASSWORD_LINE: &str = "generated the password of the user";

const ZSTD_LEVEL: i32 = 3;
const MAX_RESPONSE_BYTES: u64 = 256 << 20;
const ADMIN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Args)]
#[command(
    after_help = "The archive contains the names of topics, groups, clients and hosts, but no records or secret settings. Review it \
     before you share it: tar -tf FILE"
)]
pub(crate) struct BundleArgs {
    /// Output file [default: alluvium-bundle-ID.tar.zst, where ID is the cluster ID]
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Comma-separated admin HTTP addresses of brokers: HOST:PORT or https://HOST:PORT
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',', default_value = "127.0.0.1:9644")]
    admin: Vec<String>,
    /// The systemd unit whose journal is included
    #[arg(long, value_name = "UNIT", default_value = "alluvium")]
    unit: String,
}

/// One file of the bundle, or the reason it could not be collected.
struct Part {
    name: String,
    content: Result<Vec<u8>, String>,
}

pub(crate) async fn run(context: &Context, arguments: BundleArgs) -> Result<Exit, CommandError> {
    let settings = &context.settings;
    let mut parts = Vec::new();
    let cluster_id = add_broker_settings(settings, &mut parts).await;

    for (name, line) in COMMANDS {
        // If no OAuth token can be obtained, the command runs without one, and its error goes into the bundle.
        let token = settings.current_token().await.unwrap_or_default();
        parts.push(Part { name: name.to_owned(), content: output_of(line, settings, token) });
    }
    for address in &arguments.admin {
        for path in PATHS {
            let name = format!("{}-{path}.txt", address.trim_start_matches(HTTPS).replace(':', "-"));
            let content = get(address, path, settings).await.map_err(|error| format!("{address}: {error}"));
            parts.push(Part { name, content });
        }
    }
    parts.push(Part { name: "log.txt".to_owned(), content: journal_of(&arguments.unit) });

    let folder = format!("alluvium-bundle-{}", cluster_id.as_deref().unwrap_or("unknown"));
    let file = arguments.file.unwrap_or_else(|| format!("{folder}.tar.zst").into());
    let failed = |error: io::Error| {
        let message = format!("cannot write {}: {error}", file.display());
        Failure::local(Exit::Failed, "FILE", file.display().to_string(), message)
    };
    // Never overwrite an existing bundle.
    let target = File::create_new(&file).map_err(failed)?;
    write_archive(target, &folder, &parts, context.clock.now_ms() / 1000).map_err(failed)?;

    report(&parts, &file).print(&context.terminal)
}

/// Adds a part with the settings of each broker. Returns the cluster ID, if a broker tells it.
async fn add_broker_settings(settings: &Settings, parts: &mut Vec<Part>) -> Option<String> {
    let discovery = async {
        let client = Client::connect(settings).await?;
        let metadata = client.metadata(Some(&[])).await?;
        Ok::<_, Failure>((client, metadata))
    };
    let (client, metadata) = match discovery.await {
        Ok(discovered) => discovered,
        Err(failure) => {
            parts.push(Part { name: "settings-of-brokers".to_owned(), content: Err(failure.message) });
            return None;
        }
    };

    for broker in &metadata.brokers {
        let name = format!("settings-of-broker-{}.txt", broker.node_id);
        let content = client.settings_of_broker(broker.node_id).await.map_err(|failure| failure.message);
        parts.push(Part { name, content: content.map(String::into_bytes) });
    }
    metadata.cluster_id.as_deref().map(str::to_owned)
}

fn report(parts: &[Part], file: &Path) -> Report {
    let columns =
        [Column::left("PART", "part"), Column::right("BYTES", "bytes"), Column::left("MISSING", "missing")];
    let mut report = Report::new("bundle", &columns);

    for Part { name, content } in parts {
        let bytes = content.as_ref().map_or(0, Vec::len);
        report.row(json!({ "part": name, "bytes": bytes, "missing": content.as_ref().err() }));
    }
    report.total(json!({ "file": file.display().to_string() }));
    report
}

/// The last lines of a systemd unit's journal.
fn journal_of(unit: &str) -> Result<Vec<u8>, String> {
    let journal = Command::new("journalctl")
        .args(["--no-pager", "--quiet", "--output", "short-iso", "--lines", LOG_LINES, "--unit", unit])
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("journalctl: {error}"))?;

    if journal.stdout.is_empty() {
        return Err(format!("the journal has no entries for unit {unit}"));
    }
    Ok(without_passwords(&journal.stdout))
}

fn without_passwords(journal: &[u8]) -> Vec<u8> {
    let lines = journal.split_inclusive(|byte| *byte == b'\n');
    lines.filter(|line| !String::from_utf8_lossy(line).contains(PASSWORD_LINE)).flatten().copied().collect()
}

/// Runs an `alluvium` subcommand and returns its standard output.
fn output_of(line: &str, settings: &Settings, token: Option<String>) -> Result<Vec<u8>, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new(program);
    command.args(line.split(' '));
    let is_subcommand = !line.starts_with('-');
    if is_subcommand {
        command.args(["--output", "json", "--brokers", &settings.brokers.join(",")]);

        // The child gets the effective settings, and must add none from a profile or a file.
        command.args(["--profile", NO_PROFILE]).env_remove(COMMAND_CONFIG_VARIABLE);
        command.env(alluvium_config::TIMEOUT.variable, settings.timeout_ms.to_string());
        command.envs(SECURITY_KEYS.map(|key| (key.variable, "")));
        command.envs(
            settings.security_variables.iter().map(|(name, value)| (name, OsStr::from_bytes(&value.0))),
        );
        command.envs(token.map(|token| (alluvium_config::TOKEN.variable, token)));
    }

    let ran = command.stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    if ran.stdout.is_empty() {
        let stderr = String::from_utf8_lossy(&ran.stderr);
        let reason = stderr
            .lines()
            .find(|line| !line.starts_with("warning: "))
            .unwrap_or("the command printed nothing");
        return Err(reason.to_owned());
    }
    Ok(ran.stdout)
}

/// Sends a GET to a broker's admin endpoint and returns the raw response, including headers.
async fn get(url: &str, path: &str, settings: &Settings) -> io::Result<Vec<u8>> {
    let address = url.trim_start_matches(HTTPS);
    let requested = async {
        let stream = TcpStream::connect(address).await?;
        if !url.starts_with(HTTPS) {
            return send_get(stream, address, path).await;
        }

        let config = settings.tls.clone().unwrap_or_default().load().map_err(io::Error::other)?;
        let stream = tls::call(config, stream, address).await.map_err(io::Error::other)?;
        send_get(stream, address, path).await
    };
    tokio::time::timeout(ADMIN_TIMEOUT, requested).await?
}

async fn send_get(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    address: &str,
    path: &str,
) -> io::Result<Vec<u8>> {
    stream.write_all(format!("GET /{path} HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes()).await?;
    stream.flush().await?;

    let mut response = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await?;
    Ok(response)
}

/// Writes the parts as a tar.zst archive. `missing.txt` lists those that could not be collected.
fn write_archive(target: File, folder: &str, parts: &[Part], mtime_seconds: i64) -> io::Result<()> {
    let mut archive = tar::Builder::new(zstd::Encoder::new(target, ZSTD_LEVEL)?);
    let mut add = |name: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(mtime_seconds.max(0) as u64);
        archive.append_data(&mut header, format!("{folder}/{name}"), content)
    };

    let mut missing = String::new();
    for Part { name, content } in parts {
        match content {
            Ok(content) => add(name, content)?,
            Err(reason) => missing += &format!("{name}: {reason}\n"),
        }
    }
    if !missing.is_empty() {
        add("missing.txt", missing.as_bytes())?;
    }

    archive.into_inner()?.finish()?.sync_all()
}
