//! Reads a queue's description from the HTTP API, and prints the tables that `alluvium queue describe` makes of it.

use std::{io::Write, time::Duration};

use alluvium_api::queue_descriptions::{DeadLetterTarget, Queue, QueueSetting, SettingSource};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded, failure},
};
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, OutputMode, Report},
};
use alluvium_client::failure::{Exit, Failure};
use hyper::Method;
use serde::Serialize;
use serde_json::json;

use super::pause;

/// After this long, `queue describe` shows only the record counts, which come from the Kafka API.
const TIMEOUT: Duration = Duration::from_secs(5);
/// These are shown even if they have their default value.
const MAIN_SETTINGS: [&str; 4] =
    ["share.record.lock.duration.ms", "share.delivery.count.limit", "share.record.ttl.ms", "share.order"];

const SETTING_COLUMNS: [Column; 4] = [
    Column::left("SETTING", "name"),
    Column::left("VALUE", "value"),
    Column::left("SOURCE", "source"),
    Column::left("OVERRIDES", "declared"),
];
const ATTRIBUTE_COLUMNS: [Column; 4] = [
    Column::left("DECLARED-BY", "protocol"),
    Column::left("NAME", "name"),
    Column::left("VALUE", "value"),
    Column::left("NOTE", "note"),
];
const BINDING_COLUMNS: [Column; 3] = [
    Column::left("EXCHANGE", "exchange"),
    Column::left("ROUTING-KEY", "routing_key"),
    Column::left("ARGUMENTS", "arguments"),
];
const ROUTE_COLUMNS: [Column; 5] = [
    Column::left("ROUTE", "kind"),
    Column::left("SOURCE", "source"),
    Column::left("DESTINATION", "destination"),
    Column::left("USERS", "users"),
    Column::left("SUSPENDED", "suspended"),
];
const CONSUMER_COLUMNS: [Column; 5] = [
    Column::left("CONSUMER", "id"),
    Column::left("PROTOCOL", "protocol"),
    Column::left("USER", "user"),
    Column::left("ADDRESS", "address"),
    Column::left("SOFTWARE", "software"),
];

pub(super) enum Lookup {
    Found(Box<Queue>),
    /// The user may not describe the queue, but may still be allowed to change it.
    Forbidden(Box<Failure>),
}

/// Describes the queue that is stored as `name`. A failure calls it `item`.
pub(super) async fn look_up(api: &Api, name: &str, item: &str) -> Result<Lookup, Failure> {
    match api.send(&request(name)).await? {
        (200, body) => serde_json::from_value(body).map(Lookup::Found).map_err(|error| {
            let message = format!("{item}: the response is malformed: {error}");
            Failure::local(Exit::Failed, "BAD_RESPONSE", item, message)
        }),
        (403, body) => Ok(Lookup::Forbidden(Box::new(failure(item, 403, &body)))),
        (status, body) => Err(failure(item, status, &body)),
    }
}

/// Describes a queue for `queue describe`. `None` if that fails, or if the output format has no place for it.
pub(super) async fn fetch(context: &Context, urls: &UrlArgs, name: &str) -> Option<Queue> {
    if matches!(context.terminal.mode, OutputMode::Csv | OutputMode::Name) {
        return None;
    }

    let fetching = async { Api::connect(context, urls).await?.call_for(name, request(name)).await };
    let reason = match tokio::time::timeout(TIMEOUT, fetching).await {
        Ok(Ok(queue)) => return Some(queue),
        Ok(Err(failure)) => failure.message,
        Err(_) => "the HTTP API does not respond".to_owned(),
    };

    if context.terminal.is_table() {
        context.terminal.warn(&format!("the policy, bindings and consumers are not shown: {reason}"));
    }
    None
}

pub(super) fn request(name: &str) -> Request {
    Request::new(Method::GET, format!("queues/{}", encoded(name)))
}

/// Prints the tables that follow the partitions, and the queue's warnings.
pub(super) fn print(context: &Context, queue: &Queue) -> Result<(), CommandError> {
    if !context.terminal.is_table() {
        return Ok(());
    }

    print_summary(context, queue)?;
    print_settings(context, queue)?;
    print_declarations(context, queue)?;
    print_table(context, &BINDING_COLUMNS, &queue.bindings)?;
    print_table(context, &ROUTE_COLUMNS, &queue.routes)?;
    print_table(context, &CONSUMER_COLUMNS, &queue.consumers)?;
    print_dropped(context, queue)?;

    for warning in &queue.warnings {
        context.terminal.warn(warning);
    }
    if !queue.pauses.is_empty() {
        pause::warn_of_losses(queue);
    }
    Ok(())
}

fn print_summary(context: &Context, queue: &Queue) -> Result<(), CommandError> {
    let mut columns = vec![
        Column::left("KIND", "kind"),
        Column::left("STATE", "state"),
        Column::left("DEAD-LETTERS", "to"),
    ];
    let mut row =
        json!({"kind": queue.kind, "state": queue.state, "to": target_in_words(&queue.dead_letters)});

    if let Some(amqp) = &queue.amqp {
        columns.extend([Column::left("AMQP-NAME", "amqp_name"), Column::left("VHOST", "vhost")]);
        row["amqp_name"] = json!(amqp.name);
        row["vhost"] = json!(amqp.vhost);
    }
    print_table(context, &columns, &[row])
}

fn target_in_words(target: &DeadLetterTarget) -> String {
    let Some(exchange) = &target.exchange else {
        return target.topic.as_ref().map_or("none".to_owned(), |topic| format!("topic {topic}"));
    };

    let mut words = format!("exchange {exchange}");
    if let Some(key) = &target.routing_key {
        words += &format!(" with the key {key}");
    }
    if !target.queues.is_empty() {
        words += &format!(", to {}", target.queues.join(", "));
    }
    words
}

fn print_settings(context: &Context, queue: &Queue) -> Result<(), CommandError> {
    let shows_all = context.terminal.mode == OutputMode::Wide;
    let shown: Vec<_> = queue.settings.iter().filter(|setting| shows_all || is_notable(setting)).collect();
    print_table(context, &SETTING_COLUMNS, &shown)
}

fn is_notable(setting: &QueueSetting) -> bool {
    let is_set = setting.source != SettingSource::Default && !setting.value.is_empty();
    is_set || setting.declared.is_some() || MAIN_SETTINGS.contains(&setting.name.as_str())
}

/// Prints the arguments and attributes with which AMQP and SQS clients have declared the queue.
fn print_declarations(context: &Context, queue: &Queue) -> Result<(), CommandError> {
    let mut rows = Vec::new();
    for declaration in &queue.declarations {
        for attribute in &declaration.attributes {
            rows.push(json!({
                "protocol": declaration.protocol,
                "name": attribute.name,
                "value": attribute.value,
                "note": (!attribute.has_effect).then_some("no effect"),
            }));
        }
    }
    print_table(context, &ATTRIBUTE_COLUMNS, &rows)
}

fn print_dropped(context: &Context, queue: &Queue) -> Result<(), CommandError> {
    let rows: Vec<_> =
        queue.dropped.iter().map(|(reason, count)| json!({"reason": reason, "count": count})).collect();
    print_table(context, &[Column::left("DROPPED", "reason"), Column::left("RECORDS", "count")], &rows)
}

/// Prints a blank line and a table, unless it has no rows.
fn print_table(context: &Context, columns: &[Column], rows: &[impl Serialize]) -> Result<(), CommandError> {
    if rows.is_empty() {
        return Ok(());
    }

    let mut report = Report::new("queue describe", columns);
    for row in rows {
        report.row(json!(row));
    }
    writeln!(std::io::stdout())?;
    report.print(&context.terminal)?;
    Ok(())
}
