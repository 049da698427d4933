//! `alluvium queue import`: declares the exchanges, queues and bindings of RabbitMQ's exported definitions.
//!
//! `export` reads the file, `plan` turns it into items with the help of `policies`, and this module shows and sends them.

mod export;
mod plan;
mod policies;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::printable;
use clap::Args;
use futures_util::{StreamExt, stream};
use hyper::Method;
use serde_json::{Value, json};

use self::plan::Item;
use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs, encoded},
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::warn,
        output::{Column, Progress, Report, count_of},
    },
};

/// What can be declared, in the order of its dependencies.
const KINDS: [&str; 3] = ["exchange", "queue", "binding"];
const CONCURRENT_REQUESTS: usize = 32;
/// A declaration may wait for the concurrent ones, and for the user's quota.
const DECLARE_TIMEOUT: Duration = Duration::from_secs(60);
const COLUMNS: [Column; 7] = [
    Column::left("NAME", "name"),
    Column::left("KIND", "kind"),
    Column::left("VHOST", "vhost"),
    Column::left("RESULT", "result"),
    Column::left("SETTINGS", "settings"),
    Column::left("TOPIC", "topic").wide(),
    Column::left("NOTES", "notes").wide(),
];

#[derive(Args)]
pub(crate) struct ImportArgs {
    /// The JSON from `rabbitmqctl export_definitions` or the management UI, or - for standard input
    file: PathBuf,
    /// Where to import the export of a single virtual host [default: the one that it names, or /]
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
    /// The type of the queues that clients declare without x-queue-type [default: that of the virtual host]
    #[arg(long, value_name = "TYPE", value_parser = ["classic", "quorum"])]
    default_queue_type: Option<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(super) async fn run(context: &Context, arguments: ImportArgs) -> Result<Exit, CommandError> {
    let file = arguments.file.display().to_string();
    let mut items = export::read(&arguments.file)
        .and_then(|export| plan::items(&export, &arguments))
        .map_err(|reason| Failure::usage(&file, format!("{file}: {reason}")))?;
    let api = Api::connect(context, &arguments.urls).await?;
    note_existing_topics(&api, &mut items).await?;
    preview(&items);
    let counts = KINDS.map(|kind| count_of(items.iter().filter(|it| it.declares(kind)).count(), kind));
    let summary = format!("{}: {}", printable::line(&file), counts.join(", "));
    let should_apply = arguments.consent.allows("Import", vec![summary], "file").await?;
    let pending = if should_apply { "unconfirmed" } else { "would be imported" };
    let mut rows: Vec<_> = items.iter().map(|item| row(item, pending)).collect();
    let mut report = Report::new("queue import", &COLUMNS);
    if should_apply {
        declare_all(&api, &items, &mut rows, &mut report).await;
    }
    for row in rows {
        report.row(row);
    }
    report.print(&context.terminal)
}

async fn note_existing_topics(api: &Api, items: &mut [Item]) -> Result<(), Failure> {
    let listed = api.call("topics", Request::new(Method::GET, "topics".to_owned())).await?;
    let mut topics: BTreeSet<_> = listed["topics"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|topic| topic["name"].as_str())
        .collect();
    let queues = api.call("queues", Request::new(Method::GET, "queues".to_owned())).await?;
    for queue in queues["queues"].as_array().into_iter().flatten().filter(|it| it["kind"] == "amqp") {
        topics.remove(queue["name"].as_str().unwrap_or_default());
    }
    for item in items.iter_mut().filter(|it| it.declares("queue")) {
        let topic =
            if item.vhost == "/" { item.name.clone() } else { format!("{}.{}", item.vhost, item.name) };
        if topics.contains(topic.as_str()) {
            item.notes.push("will consume the existing topic of this name".to_owned());
        }
    }
    Ok(())
}

/// Prints each note once, because thousands of queues may share it.
fn preview(items: &[Item]) {
    let mut by_note: BTreeMap<(&str, &str), Vec<&Item>> = BTreeMap::new();
    for item in items {
        for note in &item.notes {
            by_note.entry((item.kind.as_str(), note.as_str())).or_default().push(item);
        }
    }
    for ((kind, note), concerned) in by_note {
        let names: Vec<_> = concerned.iter().take(3).map(|item| item.label()).collect();
        let others = match concerned.len() - names.len() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        warn(printable::line(&format!("{kind} {}{others}: {note}", names.join(", "))));
    }
}

fn row(item: &Item, pending: &str) -> Value {
    let settings: Vec<_> = item.settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let result = match item.declaration {
        Some(_) => pending,
        None if item.is_used_policy => "resolved",
        None => "skipped",
    };
    json!({
        "name": item.name, "kind": item.kind, "vhost": item.vhost, "result": result, "settings": settings,
        "topic": null, "notes": item.notes,
    })
}

/// Continues after an item that is rejected, but not if the cluster is unavailable.
async fn declare_all(api: &Api, items: &[Item], rows: &mut [Value], report: &mut Report) {
    let progress = Progress::start("{spinner} {human_pos} declarations, {elapsed}");
    let mut done = 0;
    for kind in KINDS {
        let failed = items.iter().zip(&*rows).filter(|(_, row)| row["result"] == "failed");
        let failed: BTreeSet<_> = failed.map(|(item, _)| (&*item.kind, &*item.vhost, &*item.name)).collect();
        let mut requests: Vec<_> = items.iter().enumerate().filter(|(_, item)| item.declares(kind)).collect();
        for (at, _) in requests.extract_if(.., |(_, item)| binds_any(item, &failed)) {
            rows[at]["result"] = "skipped".into();
        }
        let requests = requests.into_iter().map(|(at, item)| async move { (at, declare(api, item).await) });
        let mut results = stream::iter(requests).buffer_unordered(CONCURRENT_REQUESTS);
        while let Some((at, result)) = results.next().await {
            done += 1;
            progress.at(done);
            rows[at]["result"] = Value::from(if result.is_ok() { "imported" } else { "failed" });
            match result {
                Ok(topic) => rows[at]["topic"] = topic,
                Err(failure) if failure.exit() == Exit::Unreachable => {
                    report.fail(failure.hint("repeat the command to import the rest"));
                    return;
                }
                Err(failure) => {
                    let message = format!("{} {}: {}", items[at].place, items[at].label(), failure.message);
                    report.fail(failure.with_message(message));
                }
            }
        }
    }
}

/// Whether the item is a binding to one of these destinations, each with its kind, virtual host and name.
fn binds_any(item: &Item, destinations: &BTreeSet<(&str, &str, &str)>) -> bool {
    let body: Value =
        item.declaration.as_ref().and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default();
    let [kind, name] = ["destination_type", "destination"].map(|it| body[it].as_str().unwrap_or_default());
    destinations.contains(&(kind, &*item.vhost, name))
}

/// Returns the topic of a queue, and otherwise null.
async fn declare(api: &Api, item: &Item) -> Result<Value, Failure> {
    let body = item.declaration.clone().unwrap_or_default();
    let mut request = Request::new(Method::POST, format!("amqp/{}s", item.kind)).body(body);
    request.timeout = DECLARE_TIMEOUT;
    let declared = api.call(&item.name, request).await?;
    if !item.settings.is_empty()
        && let Some(topic) = declared["topic"].as_str()
    {
        let mut settings = item.settings.clone();
        let (_, queue) = api.send(&Request::new(Method::GET, format!("queues/{}", encoded(topic)))).await?;
        // An operator may have changed them since an earlier import.
        for own in queue["settings"].as_array().into_iter().flatten().filter(|it| it["source"] == "queue") {
            let name = own["name"].as_str().unwrap_or_default();
            if settings.remove(name).is_some_and(|it| own["value"] != it) {
                warn(printable::line(&format!("queue {} keeps its {name}={}", item.label(), own["value"])));
            }
        }
        let request = Request::new(Method::PATCH, format!("groups/{}/settings", encoded(topic)));
        api.call(&item.name, request.body(json!(settings).to_string())).await.map_err(|failure| {
            let message = format!("declared, but without its policy: {}", failure.message);
            failure.with_message(message)
        })?;
    }
    Ok(declared["topic"].clone())
}
