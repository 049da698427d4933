//! Generates the reference pages for settings and routes from the code. `ALLUVIUM_BLESS=1` rewrites them.

use std::{fmt::Write as _, fs};

use alluvium_config::{CLIENT_SETTINGS, Kind, SETTINGS, Scope, Setting, find};
use log_store::config::{TOPIC_SETTINGS, TopicSetting};
use replication::cluster::placement::NODE_SETTINGS;
use serde_json::Value;

use super::{page, root};

/// A page has an introduction that people write, then this line, and then the generated part.
const MARK: &str = "<!-- Generated from here on. To renew: ALLUVIUM_BLESS=1 cargo test --test suites manual::reference -->\n";

fn check_generated_part(name: &str, generated: &str) {
    let text = page(name);
    let (introduction, current) = text.split_once(MARK).expect("the mark");

    if std::env::var_os("ALLUVIUM_BLESS").is_some() {
        fs::write(root().join("deploy/manual").join(name), [introduction, MARK, generated].concat())
            .expect("writing");
        return;
    }
    assert!(current == generated, "{name} is out of date: run this test with ALLUVIUM_BLESS=1");
}

/// Escapes what Markdown would interpret, except in code spans.
fn escaped(text: &str) -> String {
    let mut is_code = false;
    let mut escaped = String::new();
    for character in text.chars() {
        is_code ^= character == '`';
        if !is_code && "*<[|".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

/// Each setting has a heading, so that a search finds it and a link can lead to it.
fn entry(name: &str, default: &str, meaning: &str, facts: &[String]) -> String {
    let default = if default.is_empty() { "empty".to_owned() } else { format!("`{default}`") };
    let facts: String = facts.iter().map(|fact| format!(" {fact}.")).collect();
    format!("\n### `{name}`\n\n{}\n\nDefault: {default}.{facts}\n", escaped(meaning))
}

fn allowed_values(kind: Kind) -> Option<String> {
    match kind {
        Kind::OneOf(words) => Some(format!("One of `{}`", words.join("`, `"))),
        Kind::Integer { min: i64::MIN, max: i64::MAX } | Kind::Bool | Kind::Text | Kind::List => None,
        Kind::Integer { min, max: i64::MAX } => Some(format!("At least {min}")),
        Kind::Integer { min, max } => Some(format!("From {min} to {max}")),
        Kind::Double { min, max: f64::MAX } => Some(format!("At least {min}")),
        Kind::Double { min, max } => Some(format!("From {min} to {max}")),
    }
}

fn broker_entry(setting: &Setting) -> String {
    let mut facts: Vec<String> = allowed_values(setting.kind).into_iter().collect();
    if let Some(topic) = setting.topic {
        facts.push(format!("A topic overrides it with `{}`", topic.name));
    }
    if setting.scope == Scope::Fixed {
        facts.push("It shapes stored data, so a node reads it at its start".to_owned());
    }
    entry(setting.name, setting.default, setting.meaning, &facts)
}

fn topic_entry(setting: &TopicSetting) -> String {
    let mut facts = vec![format!("Takes {}", escaped(&setting.expected()))];
    if let Some((synonym, _)) = setting.synonyms.iter().find(|(synonym, _)| find(synonym).is_some()) {
        facts.push(format!("The broker's `{synonym}` changes the default"));
    }
    entry(setting.name, setting.default, setting.meaning, &facts)
}

fn without_effect(names: &[&str]) -> String {
    let list: String = names.iter().map(|name| format!("- `{name}`\n")).collect();
    format!(
        "\n## Settings without effect\n\nThese are validated and reported, so that Kafka's tools and files work.\n\n{list}"
    )
}

#[test]
fn the_page_of_broker_settings_is_current() {
    // The table's order groups the settings by subject, and some descriptions refer to the one before.
    let mut text = "\n## Settings of a node\n".to_owned();
    let with_effect = || SETTINGS.iter().filter(|setting| setting.has_effect);
    text.extend(with_effect().filter(|setting| setting.scope == Scope::Node).map(broker_entry));

    text.push_str("\n## Settings of the cluster\n");
    text.extend(with_effect().filter(|setting| setting.scope != Scope::Node).map(broker_entry));

    text.push_str(
        "\n## States of the cluster\n\nOnly `alluvium cluster config set` changes these. No file has them.\n",
    );
    text.extend(NODE_SETTINGS.iter().filter(|setting| find(setting.name).is_none()).map(topic_entry));

    text.push_str("\n## Settings of the commands\n\nPass these with `-X`, or keep them in a profile or the `[client]` table.\n");
    for setting in CLIENT_SETTINGS {
        let variable = format!("Variable: `{}`", setting.variable);
        text.push_str(&entry(setting.name, setting.default, setting.meaning, &[variable]));
    }

    let ignored: Vec<&str> =
        SETTINGS.iter().filter(|setting| !setting.has_effect).map(|setting| setting.name).collect();
    text.push_str(&without_effect(&ignored));
    check_generated_part("reference/settings.md", &text);
}

#[test]
fn the_page_of_topic_settings_is_current() {
    let mut settings: Vec<&TopicSetting> = TOPIC_SETTINGS.iter().collect();
    settings.sort_by_key(|setting| setting.name);

    let mut text = "\n## Settings of a topic\n".to_owned();
    text.extend(settings.iter().filter(|setting| setting.has_effect).map(|setting| topic_entry(setting)));

    let ignored: Vec<&str> =
        settings.iter().filter(|setting| !setting.has_effect).map(|setting| setting.name).collect();
    text.push_str(&without_effect(&ignored));
    check_generated_part("reference/topic-settings.md", &text);
}

/// A unit test of the HTTP crate keeps the OpenAPI document equal to the router.
#[test]
fn the_page_of_routes_is_current() {
    let document: Value = serde_json::from_str(include_str!("../../broker/http/openapi.json")).expect("JSON");

    let mut text = "\n| route | purpose |\n| --- | --- |\n".to_owned();
    for (path, operations) in document["paths"].as_object().expect("the paths") {
        for (method, operation) in operations.as_object().expect("the operations") {
            let summary = escaped(operation["summary"].as_str().expect("a summary"));
            writeln!(text, "| `{} {path}` | {summary} |", method.to_uppercase()).expect("a string");
        }
    }
    check_generated_part("reference/routes.md", &text);
}
