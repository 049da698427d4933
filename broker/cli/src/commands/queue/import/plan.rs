//! Decides, without I/O, what `queue import` does with each entry of an *export*: RabbitMQ's definitions.json.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_api::{
    exchanges::{NewAmqpBinding, NewAmqpExchange, NewAmqpQueue},
    raw_json::raw_json,
};
use alluvium_config::group::has_effect;
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    ImportArgs,
    export::{Entry, Fields},
    policies::{self, ATTEMPTS, Policy, Settings, UNLIMITED_ATTEMPTS},
};

const BUILT_IN_EXCHANGES: [&str; 6] =
    ["", "amq.direct", "amq.fanout", "amq.headers", "amq.match", "amq.topic"];
const EXCHANGE_TYPES: [&str; 5] = ["direct", "fanout", "headers", "topic", "x-delayed-message"];
const QUEUE_TYPE: &str = "x-queue-type";
/// The default number of deliveries in a quorum queue since RabbitMQ 4.0, and with `x-queue-type=quorum` in Alluvium.
const QUORUM_ATTEMPTS: u64 = 21;
const NO_COUNTERPART: &str = "has no counterpart";
const SKIPPED_SECTIONS: [SkippedSection; 4] = [
    SkippedSection {
        key: "users",
        kind: "user",
        name_key: "name",
        note: "password hashes cannot be converted; use `alluvium user create`",
    },
    SkippedSection {
        key: "permissions",
        kind: "permission",
        name_key: "user",
        note: "has no counterpart; use `alluvium acl create`",
    },
    SkippedSection {
        key: "topic_permissions",
        kind: "topic permission",
        name_key: "user",
        note: NO_COUNTERPART,
    },
    SkippedSection {
        key: "global_parameters",
        kind: "global parameter",
        name_key: "name",
        note: NO_COUNTERPART,
    },
];
/// The other top-level keys that are read, or that only describe the export.
const KNOWN_KEYS: &str = "bindings exchanges parameters policies queues vhosts metadata default_queue_type description \
    explanation original_cluster_name original_vhost_name product_name product_version rabbit_version \
    rabbitmq_definition_format rabbitmq_version";

/// A list in the export whose entries are reported, but not imported.
struct SkippedSection {
    key: &'static str,
    /// The kind of its items.
    kind: &'static str,
    /// The key that names an entry.
    name_key: &'static str,
    note: &'static str,
}

/// The body of the request that declares an item.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Declaration {
    Exchange(NewAmqpExchange),
    Queue(NewAmqpQueue),
    Binding(NewAmqpBinding),
}

/// Something in the export, which gets a row in the report.
#[derive(Default)]
pub(super) struct Item {
    pub(super) kind: String,
    pub(super) vhost: String,
    pub(super) name: String,
    /// Where it is in the file, such as `queues[3]`.
    pub(super) place: String,
    /// `None` if it is skipped, or a policy.
    pub(super) declaration: Option<Declaration>,
    /// For a queue, the group settings that stand for its policies.
    pub(super) settings: Settings,
    /// Whether it is a policy that applies to an imported queue.
    pub(super) is_used_policy: bool,
    /// How it differs from RabbitMQ, or why it is skipped.
    pub(super) notes: Vec<String>,
}

impl Item {
    pub(super) fn declares(&self, kind: &str) -> bool {
        self.kind == kind && self.declaration.is_some()
    }

    pub(super) fn label(&self) -> String {
        match self.vhost.as_str() {
            "" | "/" => format!("'{}'", self.name),
            vhost => format!("'{}' in vhost '{vhost}'", self.name),
        }
    }

    fn new(kind: &str, vhost: &str, name: &str) -> Self {
        Self { kind: kind.to_owned(), vhost: vhost.to_owned(), name: name.to_owned(), ..Self::default() }
    }

    fn noting(mut self, note: &str) -> Self {
        self.notes.push(note.to_owned());
        self
    }

    /// Adds the declaration, and a note for each key of the entry that the declaration has no field for.
    fn declared(mut self, entry: &Entry, declaration: Declaration) -> Self {
        let body = json!(declaration);
        for key in entry.fields.keys() {
            if key != "type" && body.get(key).is_none() {
                self.notes.push(format!("the unknown key {key} is ignored"));
            }
        }
        Self { place: entry.place.clone(), declaration: Some(declaration), ..self }
    }
}

/// Everything in the export, or the first mistake with its place.
pub(super) fn items(export: &Entry, arguments: &ImportArgs) -> Result<Vec<Item>, String> {
    let version = export.text_or("rabbitmq_version", export.text_or("rabbit_version", "")?)?;
    let mut plan = Plan {
        is_version_3: version.starts_with("3."),
        omitted_type: arguments.default_queue_type.clone(),
        ..Plan::default()
    };
    plan.read_vhosts(export, arguments.vhost.as_deref())?;
    plan.read_policies(export)?;

    for entry in export.list("exchanges")? {
        if !BUILT_IN_EXCHANGES.contains(&entry.text("name")?) {
            plan.add(plan.exchange(&entry)?);
        }
    }
    for entry in export.list("queues")? {
        plan.add(plan.queue(&entry)?);
    }
    for entry in export.list("bindings")? {
        // Every queue is bound to the default exchange.
        if !entry.text("source")?.is_empty() {
            plan.add(plan.binding(&entry)?);
        }
    }

    let mut items = plan.items;
    for policy in plan.policies {
        let kind = if policy.is_operator { "operator policy" } else { "policy" };
        let item = Item::new(kind, &policy.vhost, &policy.name);
        items.push(Item { is_used_policy: policy.is_used.get(), notes: policy.notes(), ..item });
    }
    add_skipped_sections(export, &mut items)?;
    Ok(items)
}

fn add_skipped_sections(export: &Entry, items: &mut Vec<Item>) -> Result<(), String> {
    for section in &SKIPPED_SECTIONS {
        for entry in export.list(section.key)? {
            let item =
                Item::new(section.kind, entry.text_or("vhost", "")?, entry.text_or(section.name_key, "")?);
            items.push(item.noting(section.note));
        }
    }

    for key in export.fields.keys() {
        let is_known = KNOWN_KEYS.split(' ').any(|known| known == key)
            || SKIPPED_SECTIONS.iter().any(|section| section.key == key);
        if !is_known && !export.object(key).is_ok_and(|section| section.fields.is_empty()) {
            items.push(Item::new("section", "", key).noting(NO_COUNTERPART));
        }
    }
    Ok(())
}

#[derive(Default)]
struct Plan {
    items: Vec<Item>,
    /// The kind, virtual host and name of each item that has a declaration.
    declared: BTreeSet<[String; 3]>,
    policies: Vec<Policy>,
    /// If the export is of a single virtual host, the virtual host to import it into.
    single_vhost: Option<String>,
    /// The default queue type of each virtual host whose default is not `classic`.
    default_types: BTreeMap<String, String>,
    /// The value of `--default-queue-type`: the type of the queues that clients declare without one.
    omitted_type: Option<String>,
    /// Whether the export is from RabbitMQ 3, whose quorum queues have no delivery limit by default.
    is_version_3: bool,
}

/// Reads a queue type. Also accepts the name of its Erlang module, such as `rabbit_quorum_queue`.
fn type_name(value: &Value) -> Option<&str> {
    let name = value.as_str().filter(|name| *name != "undefined")?;
    Some(name.trim_start_matches("rabbit_").trim_end_matches("_queue"))
}

impl Plan {
    fn add(&mut self, item: Item) {
        if item.declaration.is_some() {
            self.declared.insert([item.kind.clone(), item.vhost.clone(), item.name.clone()]);
        }
        self.items.push(item);
    }

    fn vhost_of(&self, entry: &Entry) -> Result<String, String> {
        match &self.single_vhost {
            Some(vhost) => Ok(vhost.clone()),
            None => entry.text("vhost").map(str::to_owned),
        }
    }

    /// Finds out whether the export is of a whole broker or of one virtual host, and reads the default queue types.
    /// `given` is the value of `--vhost`.
    fn read_vhosts(&mut self, export: &Entry, given: Option<&str>) -> Result<(), String> {
        let is_whole_broker = export.fields.contains_key("vhosts")
            || ["queues", "exchanges", "bindings"]
                .iter()
                .any(|section| !export.get(section)[0]["vhost"].is_null());
        if is_whole_broker {
            if given.is_some() {
                return Err(
                    "it names its virtual hosts, and --vhost is for the export of a single one".to_owned()
                );
            }
            for entry in export.list("vhosts")? {
                self.read_default_type(entry.text("name")?, &entry);
            }
            return Ok(());
        }

        let named = given.or(export.get("original_vhost_name").as_str());
        let named = named.or(export.get("policies")[0]["vhost"].as_str());
        if named.is_none() {
            self.add(Item::new("vhost", "", "/").noting("is used because the file names none; see --vhost"));
        }
        let vhost = named.unwrap_or("/");
        self.read_default_type(vhost, export);
        self.single_vhost = Some(vhost.to_owned());
        Ok(())
    }

    fn read_default_type(&mut self, vhost: &str, entry: &Entry) {
        let key = "default_queue_type";
        let default = type_name(&entry.get("metadata")[key]).or(type_name(entry.get(key)));
        if let Some(default) = default.filter(|name| *name != "classic") {
            self.default_types.insert(vhost.to_owned(), default.to_owned());
            let note = "does not apply to queues that are declared later";
            self.add(Item::new("default queue type", vhost, default).noting(note));
        }
    }

    /// Reads the policies. Operator policies are among the parameters, with shovels, federation upstreams and limits.
    fn read_policies(&mut self, export: &Entry) -> Result<(), String> {
        for entry in export.list("policies")? {
            let vhost = self.vhost_of(&entry)?;
            self.policies.push(Policy::parse(entry.text("name")?, vhost, &entry, false)?);
        }
        for entry in export.list("parameters")? {
            let vhost = self.vhost_of(&entry)?;
            let name = entry.text("name")?;
            match entry.text("component")? {
                "operator_policy" => {
                    self.policies.push(Policy::parse(name, vhost, &entry.object("value")?, true)?)
                }
                component => self.add(Item::new(component, &vhost, name).noting(NO_COUNTERPART)),
            }
        }
        Ok(())
    }

    fn exchange(&self, entry: &Entry) -> Result<Item, String> {
        let name = entry.text("name")?;
        let mut item = Item::new("exchange", &self.vhost_of(entry)?, name);
        let kind = entry.text("type")?;
        let arguments = entry.object("arguments")?;

        if name.starts_with("amq.") {
            return Ok(item.noting("skipped, because it is one of RabbitMQ's own"));
        }
        for kind in [kind, arguments.text_or("x-delayed-type", kind)?] {
            if !EXCHANGE_TYPES.contains(&kind) {
                return Ok(item.noting(&format!("skipped, because the type {kind} has no counterpart")));
            }
        }

        for key in arguments.fields.keys() {
            if key != "alternate-exchange" && key != "x-delayed-type" {
                item.notes.push(format!("the argument {key} has no effect"));
            }
        }

        // A policy's alternate exchange is not imported. It would have to become an argument, and clients that declare
        // the exchange without that argument would then be rejected.
        let selected = policies::select(&self.policies, &item.vhost, name, "exchanges", &mut item.notes)?;
        if arguments.get("alternate-exchange").is_null()
            && selected.iter().any(|policy| policy.definition.get("alternate-exchange").is_string())
        {
            item = item
                .noting("loses its policy's alternate exchange, so it drops or returns unroutable messages");
        }

        let body = NewAmqpExchange {
            vhost: Some(item.vhost.clone()),
            name: name.to_owned(),
            r#type: kind.to_owned(),
            durable: Some(entry.flag("durable", true)?),
            internal: Some(entry.flag("internal", false)?),
            auto_delete: Some(entry.flag("auto_delete", false)?),
            arguments: Some(raw_json(arguments.fields)),
        };
        Ok(item.declared(entry, Declaration::Exchange(body)))
    }

    fn queue(&self, entry: &Entry) -> Result<Item, String> {
        let name = entry.text("name")?;
        let mut item = Item::new("queue", &self.vhost_of(entry)?, name);
        let exported = entry.object("arguments")?;

        let default_type = self.default_types.get(&item.vhost).map(String::as_str);
        let omitted_type = self.omitted_type.as_deref().or(default_type);
        let own_type = type_name(entry.get("type")).or(type_name(exported.get(QUEUE_TYPE)));
        let kind = own_type.or(default_type).or(omitted_type).unwrap_or("classic");

        if name.starts_with("amq.") {
            return Ok(item.noting("skipped, because it is server-named"));
        }
        if !["classic", "quorum"].contains(&kind) {
            return Ok(item.noting(&format!("skipped, because the type {kind} has no counterpart")));
        }
        if exported.get("x-overflow") == "reject-publish-dlx" {
            return Ok(item.noting("skipped, because x-overflow=reject-publish-dlx has no counterpart"));
        }

        let mut arguments = exported.fields.clone();
        // RabbitMQ adds the default type to a client's arguments. The clients may not send it, so leave it out: in
        // Alluvium, a declaration without a type is classic.
        arguments.remove(QUEUE_TYPE);
        for key in arguments.keys() {
            if !has_effect(key) {
                item.notes.push(format!("the argument {key} has no effect"));
            }
        }

        let target = format!("{kind}_queues");
        let selected = policies::select(&self.policies, &item.vhost, name, &target, &mut item.notes)?;
        for policy in &selected {
            policy.is_used.set(true);
        }
        item.settings = policies::settings(&selected, &arguments, kind == "quorum");
        if kind == "quorum" {
            self.adapt_quorum_queue(&mut item, &mut arguments, omitted_type);
        }

        let body = NewAmqpQueue {
            vhost: Some(item.vhost.clone()),
            name: name.to_owned(),
            durable: Some(entry.flag("durable", true)?),
            auto_delete: Some(entry.flag("auto_delete", false)?),
            arguments: Some(raw_json(arguments)),
        };
        Ok(item.declared(entry, Declaration::Queue(body)))
    }

    /// Declares a quorum queue as its clients do, and keeps the delivery limit that it has in RabbitMQ. `omitted_type` is
    /// the type of the queues that clients declare without one.
    fn adapt_quorum_queue(&self, item: &mut Item, arguments: &mut Fields, omitted_type: Option<&str>) {
        // The limit that the declaration alone gives. A setting corrects it if RabbitMQ has another.
        let declared_attempts = if omitted_type == Some("quorum") {
            let note = "clients must omit x-queue-type; if they send it, use --default-queue-type classic";
            item.notes.push(note.to_owned());
            UNLIMITED_ATTEMPTS
        } else {
            arguments.insert(QUEUE_TYPE.to_owned(), "quorum".into());
            QUORUM_ATTEMPTS
        };

        let rabbitmq_attempts = if self.is_version_3 { UNLIMITED_ATTEMPTS } else { QUORUM_ATTEMPTS };
        if rabbitmq_attempts != declared_attempts && !arguments.contains_key("x-delivery-limit") {
            item.settings.entry(ATTEMPTS).or_insert_with(|| rabbitmq_attempts.to_string());
        }
    }

    fn binding(&self, entry: &Entry) -> Result<Item, String> {
        let vhost = self.vhost_of(entry)?;
        let source = entry.text("source")?;
        let destination = entry.text("destination")?;
        let destination_type = entry.text_or("destination_type", "queue")?;
        if !["queue", "exchange"].contains(&destination_type) {
            return Err(entry.expected("destination_type", "queue or exchange"));
        }
        let key = entry.text_or("routing_key", "")?;

        let item = Item::new("binding", &vhost, &format!("{source} -> {destination} [{key}]"));
        for (kind, name) in [("exchange", source), (destination_type, destination)] {
            let is_built_in = kind == "exchange" && BUILT_IN_EXCHANGES.contains(&name);
            if !is_built_in && !self.declared.contains(&[kind, vhost.as_str(), name].map(str::to_owned)) {
                return Ok(item.noting(&format!("skipped, because its {kind} is skipped or not in the file")));
            }
        }

        let body = NewAmqpBinding {
            vhost: Some(vhost),
            source: source.to_owned(),
            destination: destination.to_owned(),
            destination_type: Some(destination_type.to_owned()),
            routing_key: Some(key.to_owned()),
            arguments: Some(raw_json(entry.object("arguments")?.fields)),
        };
        Ok(item.declared(entry, Declaration::Binding(body)))
    }
}
