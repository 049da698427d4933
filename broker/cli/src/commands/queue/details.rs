//! The part of `alluvium queue describe` that only the HTTP API has.

use std::{io::Write, time::Duration};

use hyper::Method;
use serde_json::{Value, json};

use super::pause;
use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs, encoded},
    terminal::{
        error::CommandError,
        output::{Column, OutputMode, Report},
    },
};

/// The counts are shown even if the HTTP API does not respond.
const TIMEOUT: Duration = Duration::from_secs(5);
/// These are shown even if they have their default value.
const MAIN_SETTINGS: [&str; 4] =
    ["share.record.lock.duration.ms", "share.delivery.count.limit", "share.record.ttl.ms", "share.order"];

pub(super) async fn fetch(context: &Context, urls: &UrlArgs, name: &str) -> Option<Value> {
    if matches!(context.terminal.mode, OutputMode::Csv | OutputMode::Name) {
        return None;
    }
    let request = Request::new(Method::GET, format!("queues/{}", encoded(name)));
    let fetched = async {
        let api = Api::connect(context, urls).await.map_err(|failure| failure.message)?;
        api.call(name, request).await.map_err(|it| it.message)
    };
    let fetched = tokio::time::timeout(TIMEOUT, fetched)
        .await
        .unwrap_or_else(|_| Err("the HTTP API does not respond".to_owned()));
    if let Err(reason) = &fetched
        && context.terminal.is_table()
    {
        context.terminal.warn(&format!("the policy, bindings and consumers are not shown: {reason}"));
    }
    fetched.ok()
}

fn items(list: &Value) -> Vec<Value> {
    list.as_array().cloned().unwrap_or_default()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn dead_letters(target: &Value) -> String {
    let Some(exchange) = target["exchange"].as_str() else {
        return target["topic"].as_str().map_or("none".to_owned(), |it| format!("topic {it}"));
    };
    let key = target["routing_key"].as_str().map(|it| format!(" with the key {it}")).unwrap_or_default();
    let queues = items(&target["queues"]).iter().map(text).collect::<Vec<_>>().join(", ");
    format!("exchange {exchange}{key}{}{queues}", if queues.is_empty() { "" } else { ", to " })
}

pub(super) fn print(context: &Context, queue: &Value) -> Result<(), CommandError> {
    if !context.terminal.is_table() {
        return Ok(());
    }
    let table = |columns: &[(&'static str, &'static str)], rows: Vec<Value>| -> Result<(), CommandError> {
        if !rows.is_empty() {
            let columns: Vec<_> = columns.iter().map(|(header, field)| Column::left(header, field)).collect();
            let mut report = Report::new("queue describe", &columns);
            for row in rows {
                report.row(row);
            }
            writeln!(std::io::stdout())?;
            report.print(&context.terminal)?;
        }
        Ok(())
    };
    let amqp = &queue["amqp"];
    let summary = json!({
        "kind": queue["kind"], "state": queue["state"], "to": dead_letters(&queue["dead_letters"]),
        "amqp_name": amqp["name"], "vhost": amqp["vhost"],
    });
    let mut columns = vec![("KIND", "kind"), ("STATE", "state"), ("DEAD-LETTERS", "to")];
    if amqp.is_object() {
        columns.extend([("AMQP-NAME", "amqp_name"), ("VHOST", "vhost")]);
    }
    table(&columns, vec![summary])?;

    let mut settings = items(&queue["settings"]);
    let is_main = |it: &Value| {
        it["source"] != "default" && it["value"] != ""
            || it["declared"].is_string()
            || MAIN_SETTINGS.contains(&text(&it["name"]))
    };
    settings.retain(|it| context.terminal.mode == OutputMode::Wide || is_main(it));
    table(
        &[("SETTING", "name"), ("VALUE", "value"), ("SOURCE", "source"), ("OVERRIDES", "declared")],
        settings,
    )?;

    let mut attributes = Vec::new();
    for declaration in items(&queue["declarations"]) {
        for mut it in items(&declaration["attributes"]) {
            it["protocol"] = declaration["protocol"].clone();
            it["note"] = (it["has_effect"] == false).then_some("no effect").into();
            attributes.push(it);
        }
    }
    table(
        &[("DECLARED-BY", "protocol"), ("NAME", "name"), ("VALUE", "value"), ("NOTE", "note")],
        attributes,
    )?;
    table(
        &[("EXCHANGE", "exchange"), ("ROUTING-KEY", "routing_key"), ("ARGUMENTS", "arguments")],
        items(&queue["bindings"]),
    )?;
    table(
        &[
            ("ROUTE", "kind"),
            ("SOURCE", "source"),
            ("DESTINATION", "destination"),
            ("USERS", "users"),
            ("SUSPENDED", "suspended"),
        ],
        items(&queue["routes"]),
    )?;
    table(
        &[
            ("CONSUMER", "id"),
            ("PROTOCOL", "protocol"),
            ("USER", "user"),
            ("ADDRESS", "address"),
            ("SOFTWARE", "software"),
        ],
        items(&queue["consumers"]),
    )?;
    let dropped = queue["dropped"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(reason, count)| json!({"reason": reason, "count": count}));
    table(&[("DROPPED", "reason"), ("RECORDS", "count")], dropped.collect())?;
    for warning in &items(&queue["warnings"]) {
        context.terminal.warn(text(warning));
    }
    if !items(&queue["pauses"]).is_empty() {
        pause::warn_of_losses(queue);
    }
    Ok(())
}
