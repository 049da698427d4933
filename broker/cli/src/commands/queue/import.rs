//! `alluvium queue import`: declares the exchanges, queues and bindings of RabbitMQ's exported definitions.
//!
//! `export` reads the file, `plan` turns it into items with the help of `policies`, this module shows them, and
//! `declare` sends them.

mod declare;
mod export;
mod plan;
mod policies;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use alluvium_api::{
    queue_descriptions::{QueueKind, Queues},
    topics::Topics,
};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::warn,
    output::{Column, Report, count_of},
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::printable;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use self::{declare::Outcome, plan::Item};

/// What can be declared, in the order of its dependencies.
const KINDS: [&str; 3] = ["exchange", "queue", "binding"];
/// A warning names this many items, and counts the others.
const MAX_NAMED_ITEMS: usize = 3;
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
    warn_of_notes(&items);

    let counts = KINDS.map(|kind| count_of(items.iter().filter(|item| item.declares(kind)).count(), kind));
    let summary = format!("{}: {}", printable::line(&file), counts.join(", "));
    let should_apply = arguments.consent.allows("Import", vec![summary], "file").await?;

    let mut report = Report::new("queue import", &COLUMNS);
    let outcomes = if should_apply {
        declare::declare_all(&api, &items, &mut report).await
    } else {
        vec![Outcome::DryRun; items.len()]
    };
    for (item, outcome) in items.iter().zip(&outcomes) {
        report.row(row(item, outcome));
    }
    report.print(&context.terminal)
}

/// Adds a note to each queue whose name is that of a topic, unless that is an AMQP queue already.
async fn note_existing_topics(api: &Api, items: &mut [Item]) -> Result<(), Failure> {
    let Topics { topics } = api.call_for("topics", Request::new(Method::GET, "topics".to_owned())).await?;
    let Queues { queues } = api.call_for("queues", Request::new(Method::GET, "queues".to_owned())).await?;

    let mut existing: BTreeSet<String> = topics.into_iter().map(|topic| topic.name).collect();
    for queue in queues {
        if queue.kind == QueueKind::Amqp {
            existing.remove(&queue.name);
        }
    }

    for item in items {
        let topic =
            if item.vhost == "/" { item.name.clone() } else { format!("{}.{}", item.vhost, item.name) };
        if item.declares("queue") && existing.contains(&topic) {
            item.notes.push("will consume the existing topic of this name".to_owned());
        }
    }
    Ok(())
}

/// Prints each note once, because thousands of queues may share it.
fn warn_of_notes(items: &[Item]) {
    let mut by_note: BTreeMap<(&str, &str), Vec<&Item>> = BTreeMap::new();
    for item in items {
        for note in &item.notes {
            by_note.entry((item.kind.as_str(), note.as_str())).or_default().push(item);
        }
    }

    for ((kind, note), concerned) in by_note {
        let names: Vec<_> = concerned.iter().take(MAX_NAMED_ITEMS).map(|item| item.label()).collect();
        let others = match concerned.len() - names.len() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        warn(printable::line(&format!("{kind} {}{others}: {note}", names.join(", "))));
    }
}

fn row(item: &Item, outcome: &Outcome) -> Value {
    let settings: Vec<_> = item.settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let result = match item.declaration {
        Some(_) => outcome.name(),
        None if item.is_used_policy => "resolved",
        None => "skipped",
    };

    json!({
        "name": item.name,
        "kind": item.kind,
        "vhost": item.vhost,
        "result": result,
        "settings": settings,
        "topic": outcome.topic(),
        "notes": item.notes,
    })
}
