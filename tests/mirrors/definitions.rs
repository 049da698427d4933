//! Queues, jobs, exchanges and schemas at a second site.

use std::{thread, time::Duration};

use log_store::batch::BatchBuilder;
use serde_json::{Value, json};

use super::site::{Node, Site};
use crate::{
    amqp::client::{AUTO_DELETE, Client, DURABLE, EXCLUSIVE},
    sqs::{Queue, bodies, redrive_to},
    support::{
        cluster::StopMode,
        http::{each, ok, send, send_json},
        peer::now_ms,
        ports::free_addresses,
        wait::{eventually, poll},
    },
};

impl Site {
    /// Waits until no definition or ACL has a problem.
    #[track_caller]
    pub(super) fn wait_for_definitions(&self) {
        self.wait_for_status(|status| status["definition_problems"] == json!([]));
        self.ok("mirror status m");
    }

    #[track_caller]
    pub(super) fn wait_for_definition_problem(&self, words: &str) {
        self.wait_for_status(|status| status["definition_problems"].to_string().contains(words));
        let status = self.run("mirror status m");
        assert!(status.code == Some(6) && status.stderr.contains(words), "{}", status.stderr);
    }

    #[track_caller]
    fn call(&self, line: &str, body: Value) -> Value {
        ok(&self.urls[0], line, body)
    }

    fn declarations(&self) -> Value {
        let mut all = self.call("GET /v1/declarations", Value::Null);
        for queue in all["queues"].as_array_mut().expect("queues") {
            queue["topic_settings"].take();
        }
        all
    }

    #[track_caller]
    fn wait_for_declarations(&self, source: &Self) {
        let is_equal = poll(|| (self.declarations() == source.declarations()).then_some(()));
        assert!(
            is_equal.is_some(),
            "{:#}\n{:#}\n{:#}",
            source.declarations(),
            self.declarations(),
            self.status()
        );
    }

    fn schedules(&self, queue: &str) -> String {
        send_json(&self.urls[0], &format!("GET /v1/jobs/{queue}/schedules"), Value::Null).1.to_string()
    }

    /// Receives one record, and acknowledges or rejects it. Returns its value.
    #[track_caller]
    fn work(&self, queue: &str, verb: &str, mut body: Value) -> Value {
        let mut received =
            self.call(&format!("POST /v1/queues/{queue}/receive?wait=20&limit=1"), Value::Null);
        body["receipts"] = each(&received["records"], "receipt");
        self.call(&format!("POST /v1/queues/{queue}/{verb}"), body);
        received["records"][0]["value"].take()
    }

    fn register(&self, subject: &str, kind: &str) -> (u16, Value) {
        let schema = json!({"schema": json!(kind).to_string()});
        send_json(&self.urls[0], &format!("POST /subjects/{subject}/versions"), schema)
    }
}

fn binding(exchange: &str, queue: &str) -> Value {
    json!({"source": exchange, "destination": queue})
}

#[test]
fn queues_jobs_exchanges_and_schemas_work_after_a_failover() {
    let amqp = free_addresses(1).remove(0);
    let mut source = Node::start(&[]);
    let target = Node::start(&[&format!("amqp.listen={amqp}")]);

    source.ok("queue create tasks --attempts 2 --ttl 1h");
    source.write("tasks", "a");
    source.ok("job submit reports first --id done");
    source.ok("job submit reports second --id waiting");
    source.work("reports", "ack", json!({"result": "pages"}));
    source.call("POST /v1/amqp/exchanges", json!({"name": "events", "type": "fanout"}));
    source.call("POST /v1/amqp/queues", json!({"name": "mail", "arguments": {"x-max-length": 5}}));
    source.call("POST /v1/amqp/bindings", binding("events", "mail"));
    Queue::create(&source.urls[0], "failed", json!({}));
    Queue::create(&source.urls[0], "orders", redrive_to("failed", 3)).send("x");
    let id = source.register("old-value", "string").1["id"].take();
    source.ok("topic create old -p 1 -c confluent.value.schema.validation=true");

    target.mirror(&source);
    for topic in ["tasks", "reports", "orders", "_schemas"] {
        target.wait_for_copy(&source, topic, 1);
    }
    target.wait_for_declarations(&source);
    target.wait_for_definitions();
    assert_ne!(target.register("early-value", "int").0, 200);
    source.broker.kill();
    target.fail_over();

    assert_eq!(target.work("tasks", "reject", json!({})), "a");
    eventually("the record is dead-lettered", || target.read("tasks.dead").end > 0);

    assert_eq!(target.call("GET /v1/jobs/reports/done", Value::Null)["result"], "pages");
    target.ok("job submit reports third --id new");
    for payload in ["second", "third"] {
        assert_eq!(target.work("reports", "ack", json!({"result": payload})), payload);
    }
    assert_eq!(target.call("GET /v1/jobs/reports", Value::Null)["counts"]["completed"], 3);

    let mut client = Client::open(&format!("amqp://{amqp}"));
    client.publish(["events", ""], "hello");
    eventually("the message is routed", || client.count("mail") == 1);

    let orders = Queue::at(&target.urls[0], "orders");
    assert_eq!(bodies(&orders.poll()), "x");
    assert!(orders.attributes()["RedrivePolicy"].to_string().contains("failed"));

    assert_eq!(target.register("old-value", "string").1["id"], id);
    let framed = |id: u32| {
        let mut batch = BatchBuilder::default();
        batch.append(now_ms(), None, Some(&[&[0][..], &id.to_be_bytes(), b"\x02a"].concat()), &[]);
        batch.build()
    };
    assert_eq!(target.produce("old", 0, &framed(id.as_u64().expect("an ID") as u32)).0, 0);
    assert_ne!(target.produce("old", 0, &framed(77)).0, 0);
    // The lost site may have issued the next IDs.
    let (status, registered) = target.register("new-value", "long");
    assert!(status == 200 && registered["id"].as_i64() > Some(1000), "{registered}");
}

#[test]
#[ignore = ".ci/run long"]
fn definitions_follow_the_source_and_those_made_here_stay() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("queue create tasks --attempts 2");
    source.ok("job schedule set reports nightly @daily");
    source.call("POST /v1/amqp/queues", json!({"name": "mail"}));
    for name in ["events", "shared", "clash"] {
        source.call("POST /v1/amqp/exchanges", json!({"name": name, "type": "fanout"}));
    }
    source.call("POST /v1/amqp/bindings", binding("events", "mail"));
    target.call("POST /v1/amqp/exchanges", json!({"name": "shared", "type": "fanout"}));
    target.call("POST /v1/amqp/exchanges", json!({"name": "clash", "type": "direct"}));

    target.mirror(&source);
    target.wait_for_definition_problem("exchange 'clash'");
    eventually("the conflict is counted", || target.metric("definition_problems") == Some(1.0));
    target.call("DELETE /v1/amqp/exchanges", json!({"name": "clash"}));
    target.wait_for_declarations(&source);
    target.wait_for_definitions();
    assert!(target.schedules("reports").contains("nightly"));

    source.ok("queue create tasks --attempts 7");
    source.ok("job schedule delete reports nightly");
    source.call("DELETE /v1/amqp/exchanges", json!({"name": "events"}));
    target.wait_for_declarations(&source);
    assert!(!target.schedules("reports").contains("nightly"));

    target.ok("group config tasks share.delivery.count.limit=9");
    source.call("DELETE /v1/amqp/exchanges", json!({"name": "shared"}));
    source.call("DELETE /v1/amqp/exchanges", json!({"name": "clash"}));
    target.wait_for_definition_problem("group 'tasks'");
    eventually("only its own exchange stays", || {
        each(&target.declarations()["exchanges"], "name") == json!(["shared"])
    });
    assert_eq!(target.declarations()["groups"]["tasks"]["share.delivery.count.limit"], "9");
}

#[test]
#[ignore = ".ci/run long"]
fn nothing_acts_on_a_queue_until_it_is_failed_over() {
    let mut source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("queue create tasks --ttl 8s");
    source.call("PUT /v1/jobs/reports/schedules/tick", json!({"cron": "* * * * * *"}));
    source.call("POST /v1/amqp/queues", json!({"name": "mail", "arguments": {"x-expires": 8000}}));
    source.write("tasks", "a");
    target.mirror(&source);
    target.wait_for_copy(&source, "tasks", 1);
    target.wait_for_declarations(&source);
    source.broker.kill();

    thread::sleep(Duration::from_secs(1));
    let jobs = target.read("reports").end;
    for _ in 0..10 {
        target.ok("queue list");
        thread::sleep(Duration::from_secs(1));
    }
    assert_eq!(target.read("reports").end, jobs);
    assert!(!target.broker.log().contains("scheduled job"));
    assert!(target.declarations().to_string().contains("x-expires"));
    assert_eq!(
        send(&target.urls[0], "POST /v1/queues/reports/receive", &[], b"").1["records"][0],
        Value::Null
    );
    assert_eq!(target.work("tasks", "release", json!({})), "a");

    target.fail_over();
    eventually("the schedule runs", || target.read("reports").end > jobs);
    eventually("the record expires", || target.read("tasks.dead").end > 0);
}

#[test]
#[ignore = ".ci/run long"]
fn a_source_that_exports_nothing_gives_its_settings_and_the_status_names_the_rest() {
    let source =
        Node::start(&["authorizer.class.name=StandardAuthorizer", "allow.everyone.if.no.acl.found=true"]);
    let target = Node::start(&[]);
    source.ok("queue create tasks --attempts 1");
    source.ok("job submit reports first --id waiting");
    source.call("POST /v1/amqp/queues", json!({"name": "mail"}));
    source.write("tasks", "a");
    source.ok("acl create somebody describe cluster --yes");

    target.mirror(&source);
    target.wait_for_copy(&source, "reports", 1);
    target.wait_for_definition_problem("schedules of job queue 'reports'");
    target.wait_for_definition_problem("definitions of queue 'mail'");
    target.wait_for_copy(&source, "tasks", 1);
    eventually("the settings are copied", || target.ok("group config tasks").contains("tasks.dead"));

    target.fail_over();
    assert_eq!(target.work("reports", "ack", json!({})), "first");
    assert_eq!(target.work("tasks", "reject", json!({})), "a");
    eventually("the record is dead-lettered", || target.read("tasks.dead").end > 0);
}

#[test]
#[ignore = ".ci/run long"]
fn definitions_outlast_each_controller() {
    let mut source = Node::start(&[]);
    let (mut nodes, target) = Site::three_nodes();
    target.ok("cluster health --wait");
    source.ok("queue create tasks --attempts 2");
    source.ok("job submit reports first --id waiting");
    source.ok("job schedule set reports nightly @daily");
    target.mirror(&source);
    target.wait_for_copy(&source, "reports", 1);
    eventually("the settings are copied", || target.ok("group config tasks").contains("tasks.dead"));

    for node in 0..3 {
        let exchange = json!({"name": format!("events-{node}"), "type": "topic"});
        source.call("POST /v1/amqp/exchanges", exchange);
        nodes.restart(node, StopMode::Killed, Duration::from_secs(2));
        target.ok("cluster health --wait");
    }
    source.call("DELETE /v1/amqp/exchanges", json!({"name": "events-0"}));
    target.wait_for_declarations(&source);
    target.wait_for_definitions();
    assert!(target.schedules("reports").contains("nightly"));

    source.broker.kill();
    target.fail_over();
    assert_eq!(target.work("reports", "ack", json!({})), "first");
}

/// More than one commit can hold.
#[test]
#[ignore = ".ci/run long"]
fn many_bindings_are_copied_and_removed() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.call("POST /v1/amqp/exchanges", json!({"name": "events", "type": "direct"}));
    source.call("POST /v1/amqp/queues", json!({"name": "mail"}));
    for key in 0..700 {
        let mut binding = binding("events", "mail");
        binding["routing_key"] = format!("{key:0200}").into();
        source.call("POST /v1/amqp/bindings", binding);
    }

    target.mirror(&source);
    target.wait_for_declarations(&source);
    source.call("DELETE /v1/amqp/exchanges", json!({"name": "events"}));
    target.wait_for_declarations(&source);
    target.wait_for_definitions();
}

#[test]
#[ignore = ".ci/run long"]
fn temporary_amqp_queues_are_not_copied() {
    let amqp = free_addresses(1).remove(0);
    let source = Node::start(&[&format!("amqp.listen={amqp}")]);
    let target = Node::start(&[]);
    let mut client = Client::open(&format!("amqp://{amqp}"));
    for (queue, flags) in [("lasting", DURABLE), ("own", EXCLUSIVE), ("fleeting", AUTO_DELETE), ("", 0)] {
        client.declare(queue, flags, []).expect("a queue");
    }

    target.mirror(&source);
    target.ok("mirror wait m");
    assert_eq!(each(&target.status()["topics"], "name"), json!(["lasting"]));
}
