//! Compares the model with what the HTTP API, the console's routes, the CLI and AMQP show.

use serde_json::{Value, json};

use super::{
    Kind, Run, Target,
    administration::{ATTEMPTS, TTL, TTL_MS},
    clients::DEAD,
};
use crate::support::{http::send_json, wait::poll};

/// Waits, because dead letters and metadata travel in the background.
#[track_caller]
fn agree(what: &str, expected: &Value, show: &mut dyn FnMut() -> Value) {
    let mut shown = Value::Null;
    poll(|| {
        shown = show();
        (shown == *expected).then_some(())
    });
    assert_eq!(shown, *expected, "{what}");
}

fn get(base: &str, path: &str) -> Value {
    send_json(base, &format!("GET /v1/{path}"), Value::Null).1
}

fn find<'a>(rows: &'a Value, field: &str, name: &str) -> &'a Value {
    rows.as_array().into_iter().flatten().find(|it| it[field] == name).unwrap_or(&Value::Null)
}

fn counts(of: &Value) -> Value {
    json!([of["ready"], of["in_flight"], of["delayed"], of["dead_lettered"]])
}

/// `field` holds the name of a setting.
fn policy(settings: &Value, field: &str) -> Value {
    json!([find(settings, field, ATTEMPTS)["value"], find(settings, field, TTL)["value"] == TTL_MS])
}

fn summary(queue: &Value) -> Value {
    json!([queue["kind"], counts(&queue["counts"]), policy(&queue["settings"], "name")])
}

impl Run {
    /// In the form of `summary`.
    fn expected(&self) -> Value {
        let model = &self.model;
        let kind = if self.kind == Kind::Mqtt { Kind::Amqp } else { self.kind };
        json!([
            format!("{kind:?}").to_lowercase(),
            [model.ready.len(), usize::from(model.held.is_some()), 0, model.dead_lettered],
            [model.attempts().to_string(), model.has_ttl],
        ])
    }

    fn http_urls(&self) -> Vec<&str> {
        match &self.target {
            Target::Cluster(cluster) => cluster.nodes.iter().flatten().map(|it| it.http.as_str()).collect(),
            Target::Amqp(_) => Vec::new(),
        }
    }

    pub(super) fn check(&self) {
        let name = self.name();
        let expected = self.expected();
        for base in self.http_urls() {
            agree("the queue", &expected, &mut || summary(&get(base, &format!("queues/{name}"))));
            agree("the list, the group and its settings", &expected, &mut || {
                let kind = find(&get(base, "queues")["queues"], "name", name)["kind"].clone();
                let group = get(base, &format!("groups/{name}"));
                let settings = get(base, &format!("groups/{name}/settings"));
                json!([kind, counts(&group["counts"]), policy(&settings["settings"], "name")])
            });
        }
        if self.kind == Kind::Amqp {
            let mut client = self.amqp();
            let expected = json!([self.model.ready.len(), self.model.dead.len()]);
            agree("queue.declare", &expected, &mut || json!([client.count(name), client.count(DEAD)]));
        } else if self.kind == Kind::Sqs {
            let expected = json!([self.model.ready.len(), usize::from(self.model.held.is_some()), 0]);
            agree("GetQueueAttributes", &expected, &mut || json!(self.sqs().counts()));
        }
    }

    pub(super) fn check_commands(&self) {
        let name = self.name();
        let rows = |line: &str| {
            serde_json::from_str::<Value>(&self.command(&format!("{line} -O json"))).expect("JSON")["data"]
                .take()
        };
        let expected = self.expected();
        agree("queue describe", &json!([expected, expected[1]]), &mut || {
            let described = rows(&format!("queue describe {name}"));
            json!([summary(&described[0]["queue"]), counts(&described[0])])
        });
        agree("queue list", &expected[1], &mut || counts(find(&rows("queue list"), "group", name)));
        agree("queue config", &expected[2], &mut || {
            policy(&rows(&format!("queue config {name}")), "setting")
        });
    }

    /// The model is empty, so the queue must deliver nothing. This consumes AMQP's dead letters.
    pub(super) fn check_end(&self) {
        self.check();
        if self.kind == Kind::Amqp {
            assert_eq!(self.amqp().drain(self.name()), "");
            assert_eq!(self.amqp().drain(DEAD), self.model.dead.join(" "));
        } else {
            let received = self.http(&format!("POST /v1/queues/{}/receive", self.name()), Value::Null);
            assert_eq!(received["records"], json!([]));
        }
    }

    pub(super) fn check_nothing_is_left(&self) {
        for base in self.http_urls() {
            for list in ["topics", "groups", "queues"] {
                agree(list, &json!([]), &mut || match get(base, list)[list].as_array() {
                    Some(all) => all
                        .iter()
                        .filter_map(|it| it["name"].as_str())
                        .filter(|it| it.starts_with("model"))
                        .collect(),
                    None => Value::Null,
                });
            }
        }
    }
}
