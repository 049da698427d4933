//! The console in a real Chromium. `tests/clients/js/console/` has the scenarios, and each checks its result through
//! the API.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
};

use alluvium_formats::amqp::{
    properties::Properties,
    table::{Table, Value as Field},
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{PASSWORD, base_of, call_as, produce, run, start, start_secured, with_http};
use crate::{
    amqp::{self, client::Client},
    mirrors::site::Site,
    support::{
        broker::{Broker, program},
        cluster::{Cluster, StopMode},
        machine::heavy_test,
        ports::free_addresses,
        tokens::Issuer,
        toolchain::{self, run_within},
    },
};

/// Runs a scenario. Its screenshots go to `target/tmp/console`.
pub(crate) fn browse(scenario: &str, base: &str, arguments: &[&str]) {
    let mut node = toolchain::browser();
    node.arg(toolchain::sources().join("js/console/run.cjs"));
    node.args([scenario, base, concat!(env!("CARGO_TARGET_TMPDIR"), "/console")]).args(arguments);
    let printed = run_within(400, &mut node, "");
    assert!(
        printed.success && printed.stdout == "ok\n",
        "{scenario} after {:?}: {}",
        printed.took,
        printed.stderr
    );
}

pub(crate) struct Demo {
    process: Child,
    pub(crate) base: String,
}

impl Demo {
    pub(crate) fn start(arguments: &[&str]) -> Self {
        // Install the browser's packages first, so that the demo is as young as a newcomer finds it.
        drop(toolchain::browser());
        let mut command = Command::new(program());
        command.args(["demo", "--port", "0", "--print-ready", "json"]).args(arguments);
        let process = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("the demo");
        let (mut demo, mut line) = (Self { process, base: String::new() }, String::new());
        BufReader::new(demo.process.stdout.as_mut().expect("its output"))
            .read_line(&mut line)
            .expect("a line");
        let ready: Value = serde_json::from_str(&line).expect("JSON");
        ready["http"].as_str().expect("the console's address").clone_into(&mut demo.base);
        demo
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        _ = kill_process(Pid::from_child(&self.process), Signal::TERM);
        _ = self.process.wait();
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn the_demo_shows_traffic_lag_and_replicas_and_every_page_is_accessible() {
    let _turn = heavy_test();
    let demo = Demo::start(&["--rate", "50"]);
    browse("firstLook", &demo.base, &[]);
    browse("tour", &demo.base, &["healthy"]);
}

#[test]
#[ignore = ".ci/run interop"]
fn the_page_outlives_its_broker_under_chaos() {
    let _turn = heavy_test();
    let demo = Demo::start(&["--rate", "50", "--chaos"]);
    browse("chaos", &demo.base, &[]);
}

#[test]
#[ignore = ".ci/run interop"]
fn the_page_continues_with_a_broker_that_joined_after_it_loaded() {
    drop(toolchain::browser());
    let mut cluster = Cluster::alone(&mut with_http);
    let base = base_of(&cluster, 0);
    std::thread::scope(|scope| {
        let browser = scope.spawn(|| browse("laterBrokers", &base, &[]));
        while !browser.is_finished() && !run(&cluster.brokers(), "topic list", "").contains("loaded") {
            std::thread::sleep(std::time::Duration::from_millis(500));
        }
        cluster.add(&free_addresses(2), &mut with_http);
    });
}

#[test]
#[ignore = ".ci/run interop"]
fn an_empty_cluster_says_what_to_try() {
    browse("tour", &start(&[]).http, &["empty"]);
}

#[test]
#[ignore = ".ci/run interop"]
fn searches_buttons_and_counts_fit_what_the_broker_has() {
    let broker = start(&[]);
    for scenario in [
        "searchWithoutSpaces",
        "searchKeepsTailAndInstants",
        "withoutAcls",
        "eventOfOnePartition",
        "produceToDeletedTopic",
        "eraseRecords",
    ] {
        browse(scenario, &broker.http, &[]);
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn one_order_is_found_among_a_million() {
    let _turn = heavy_test();
    let broker = start(&[]);
    run(&broker.bootstrap, "topic create orders -p 4", "");
    let order = |n: u32| match n {
        12_345 => r#"{"id":9007199254740993,"customer":{"id":7,"name":"M\u00fcller"}}"#.to_owned(),
        _ => format!(r#"{{"id":{n},"customer":{{"id":{}}}}}"#, 10 + n % 5000),
    };
    run(&broker.bootstrap, "produce orders", &Vec::from_iter((0..1_000_000).map(order)).join("\n"));
    browse("findOrder", &broker.http, &[]);
}

#[test]
#[ignore = ".ci/run interop"]
fn topics_records_groups_and_dead_letters_are_managed_by_keyboard() {
    let cluster = Cluster::start(&mut with_http);
    let base = &base_of(&cluster, 1);
    run(&cluster.brokers(), "topic create invoices --config retention.ms=-1", "");
    // One record for each hour from 2026-02-14 00:00 UTC.
    produce(
        base,
        "invoices",
        (0..100).map(|hour| json!({"timestamp": 1_771_027_200_000_i64 + hour * 3_600_000, "value": hour})),
    );
    run(&cluster.brokers(), "consume invoices -g billing -o start -n 60", "");
    for scenario in ["createAndProduce", "replayGroup", "redriveOne"] {
        browse(scenario, base, &[]);
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn lag_search_and_seek_show_the_figures_of_the_cli_in_another_time_zone() {
    let broker = start(&[]);
    let site = Site::at(&broker.bootstrap);

    // Seven committed records, an aborted one and four markers.
    site.ok("topic create payments -p 1");
    site.write_transactions("payments");
    for id in ["till", "shop"] {
        site.ok(&format!("produce payments --tx={id} a b c"));
        site.wait_until_stable("payments");
    }
    site.commit("ledger", "payments", 0);

    site.ok("topic create parcels -p 2");
    site.ok("produce parcels -p 0 a b c");
    site.ok("produce parcels -p 1 d e");
    site.commit("shipping", "parcels", 1);

    site.ok("topic create visits -p 1");
    run(&broker.bootstrap, "produce visits", &"x\n".repeat(30));
    site.commit("audit", "visits", 3);
    site.ok("topic trim visits --before 23 --yes");

    // One record for each hour of 2026-02-14 UTC.
    site.ok("topic create invoices -p 1 --config retention.ms=-1");
    let invoice = |hour: i64| {
        let value = if hour % 2 == 0 { "overdue" } else { "paid" };
        json!({"timestamp": 1_771_027_200_000 + hour * 3_600_000, "value": value})
    };
    produce(&broker.http, "invoices", (0..24).map(invoice));
    site.commit("billing", "invoices", 17);

    browse("sameFigures", &broker.http, &[&program().to_string_lossy(), &broker.bootstrap]);
}

#[test]
#[ignore = ".ci/run interop"]
fn a_binding_leads_from_its_exchange_to_its_queue() {
    let broker = Broker::ephemeral_with(&amqp::SETTINGS);
    let mut client = Client::open_as(&broker.amqp, "", "", "eu").expect("a connection");
    client.queue("billing", []);
    client
        .exchange("<b>shop</b>", "topic", 0, [])
        .and(client.bind("billing", "<b>shop</b>", "order.#", []))
        .expect("a binding");
    browse("followBinding", &broker.http, &[]);
}

#[test]
#[ignore = ".ci/run interop"]
fn queues_of_every_kind_are_managed_and_match_the_api_and_the_cli() {
    let broker = Broker::ephemeral_with(&amqp::SETTINGS);
    browse("manageQueues", &broker.http, &[&program().to_string_lossy(), &broker.bootstrap]);
}

fn properties_of_every_type() -> Properties {
    let headers = Table::from([
        ("large", Field::from(-9_007_199_254_740_993_i64)),
        ("small", Field::Integer { tag: b'B', value: 200 }),
        ("urgent", Field::Bool(true)),
        ("ratio", Field::Float(0.1_f32.to_bits())),
        ("weight", Field::Double(2.5_f64.to_bits())),
        ("price", Field::Decimal { scale: 2, digits: 5 }),
        ("raw", Field::Binary(vec![255_u8, 0].into())),
        (
            "nested",
            Field::Table(Table::from([(
                "tags",
                Field::Array(["<b>".into(), Field::Void].into_iter().collect()),
            )])),
        ),
    ]);
    Properties {
        content_type: Some("text/plain".into()),
        headers: Some(headers),
        delivery_mode: Some(2),
        priority: Some(3),
        timestamp: Some(1_771_027_200),
        app_id: Some("<b>till</b>".into()),
        ..Properties::default()
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn an_amqp_queue_shows_its_consumer_declaration_and_dead_letters() {
    let broker = Broker::ephemeral_with(&amqp::SETTINGS);
    let mut client = Client::open(&broker.amqp);
    client.exchange("<b>morgue</b>", "fanout", 0, []).expect("an exchange");
    for queue in ["failed", "audit"] {
        client.queue(queue, []);
        client.bind(queue, "<b>morgue</b>", "", []).expect("a binding");
    }
    client.queue(
        "shipping",
        [
            ("x-dead-letter-exchange", Field::from("<b>morgue</b>")),
            ("x-message-ttl", Field::from(3_600_000_i64)),
            ("x-colour", Field::from("<b>red</b>")),
        ],
    );
    client.bind("shipping", "amq.topic", "order.#", []).expect("a binding");
    client.queue("lossy", []);
    client.prefetch(1, false).expect("a prefetch limit");
    for queue in ["lossy", "shipping"] {
        client.try_publish(["", queue], &properties_of_every_type(), "poison").expect("publishing");
        client.consume(queue, 0).expect("a consumer");
        let tag = client.receive().tag;
        client.reject(tag, false);
    }
    client.publish(["", "shipping"], "held second third");
    assert_eq!(client.receive().body, "held");

    browse("amqpQueue", &broker.http, &[&program().to_string_lossy(), &broker.bootstrap]);
    browse("amqpRecord", &broker.http, &[]);
    client.sync().expect("an open connection");
    browse("closeClient", &broker.http, &[]);
    assert!(client.sync().is_err(), "the connection is still open");
}

#[test]
#[ignore = ".ci/run interop"]
fn a_job_is_submitted_followed_rerun_and_scheduled() {
    let broker = start(&[]);
    for scenario in ["followJob", "submitJob"] {
        browse(scenario, &broker.http, &[]);
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn schemas_are_checked_registered_and_configured() {
    let broker = start(&[]);
    browse("registerSchemas", &broker.http, &[]);
}

#[test]
#[ignore = ".ci/run interop"]
fn schemas_are_compared_and_their_records_decoded() {
    let broker = start(&[]);
    for scenario in ["compareSchemas", "decodeRecords", "slowRegistry"] {
        browse(scenario, &broker.http, &[]);
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn the_console_of_a_cluster_that_is_secured_in_one_step_works() {
    let (_folder, certs) = crate::security::tls::certificates();
    let password = format!("--set=admin.password={PASSWORD}");
    let cluster =
        Cluster::start(&mut || ["--secure", "--certs", &certs, &password].map(str::to_owned).into());

    let admin = format!("-X ca={certs}/ca.pem -X user=admin -X password={PASSWORD}");
    for line in
        ["cluster health --wait", "topic create orders", "produce orders hello", "user create stranger"]
    {
        run(&cluster.bootstrap[0], &format!("{line} {admin}"), PASSWORD);
    }
    browse("signInOverTls", &cluster.nodes[1].as_ref().expect("a node").http, &[PASSWORD]);
}

#[test]
#[ignore = ".ci/run interop"]
fn a_user_is_created_and_granted_a_topic() {
    let (issuer, keys) = (Issuer::new("only"), tempfile::NamedTempFile::new().expect("a file"));
    std::fs::write(&keys, issuer.keys()).expect("the keys");
    let url = format!("--set=sasl.oauthbearer.jwks.endpoint.url=file:{}", keys.path().display());
    let broker = start_secured(&["--set=sasl.enabled.mechanisms=SCRAM-SHA-256,OAUTHBEARER", &url]);
    for topic in ["orders", "secret"] {
        run(&broker.bootstrap, &format!("topic create {topic}"), "");
    }
    browse(
        "grantTopic",
        &broker.http,
        &[PASSWORD, &issuer.token(&json!({"sub": "ann", "exp": 1_u64 << 34}))],
    );
}

#[test]
#[ignore = ".ci/run interop"]
fn a_suspended_route_is_taken_over() {
    let broker = start_secured(&[]);
    run(&broker.bootstrap, "user create ann", PASSWORD);
    run(&broker.bootstrap, "acl create ann all topic:* group:*", "");
    assert_eq!(call_as(&broker, "ann", "PUT /v1/queues/tasks", json!({})).0, 201);
    run(&broker.bootstrap, "user delete ann --yes", "");
    browse("takeOverRoute", &broker.http, &[PASSWORD]);
    let (_, queue) = call_as(&broker, "admin", "GET /v1/queues/tasks", Value::Null);
    assert_eq!(queue["routes"][0]["users"], json!(["admin"]));
}

#[test]
#[ignore = ".ci/run interop"]
fn a_broker_is_drained_and_a_failure_is_explained() {
    let mut cluster = Cluster::alone(&mut with_http);
    cluster.add(&free_addresses(3), &mut with_http);
    let (base, brokers) = (&base_of(&cluster, 0), &cluster.brokers());
    run(brokers, "topic create orders -p 8 -r 3", "");
    run(brokers, "topic create emails -p 4 -r 1", "");
    // Only a replica that lacks more than 4 MiB is throttled.
    for partition in 0..3 {
        produce(
            base,
            "orders",
            (0..150).map(|_| json!({"partition": partition, "value": "x".repeat(100_000)})),
        );
    }
    run(brokers, "consume orders -g analytics -o start -n 10", "");
    run(brokers, "cluster balance off", "");
    // The moves take long enough to be seen.
    cluster.set_for_all("leader.replication.throttled.rate", "1000000");
    browse("drainBroker", base, &[]);
    cluster.end(2, StopMode::Killed);
    browse("tour", base, &["degraded"]);
    cluster.end(1, StopMode::Killed);
    cluster.end(3, StopMode::Killed);
    browse("lastBroker", base, &[]);
}

#[test]
#[ignore = ".ci/run interop"]
fn the_bucket_and_its_outage_are_shown() {
    let folder = tempfile::tempdir().expect("a directory");
    let bucket = format!("{}/bucket", folder.path().display());
    std::fs::create_dir(&bucket).expect("a directory");
    let url = format!("--set=remote.log.storage.url=file://{bucket}");
    let broker = Broker::ephemeral_with(&[&url, "--set=remote.log.upload.interval.ms=100"]);
    for line in ["topic create events -p 1", "produce events early", "tier flush"] {
        run(&broker.bootstrap, line, "");
    }
    browse("bucket", &broker.http, &[&bucket]);
}

#[test]
#[ignore = ".ci/run interop"]
fn a_change_that_can_lock_the_user_out_is_confirmed() {
    let broker = start_secured(&[]);
    browse("lockout", &broker.http, &[PASSWORD]);
}

#[test]
#[ignore = ".ci/run interop"]
fn settings_are_ordered_changed_for_brokers_and_traced() {
    let cluster = Cluster::start(&mut with_http);
    for scenario in ["topicSettings", "brokerSettings"] {
        browse(scenario, &base_of(&cluster, 0), &[]);
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn a_transaction_is_aborted_and_schemas_are_deleted() {
    let broker = start(&[]);
    run(&broker.bootstrap, "topic create orders", "");
    run(&broker.bootstrap, "produce orders --tx=archive done", "");
    super::transactions::begin(&broker.bootstrap, "<b>billing</b>/1", "orders");
    for scenario in ["abortTransaction", "deleteSchemas", "longNames"] {
        browse(scenario, &broker.http, &[]);
    }
}

/// Runs a scenario that starts a KafkaJS consumer.
fn browse_with_member(scenario: &str, settings: &[&str]) {
    let broker = start(settings);
    browse(scenario, &broker.http, &[&toolchain::kafkajs().to_string_lossy(), &broker.bootstrap]);
}

#[test]
#[ignore = ".ci/run interop"]
fn a_running_group_is_paused_and_resumed() {
    browse_with_member("pauseGroup", &[]);
}

#[test]
#[ignore = ".ci/run interop"]
fn a_live_seek_shows_what_it_waits_for_and_its_true_outcome() {
    browse_with_member("seekLive", &[]);
}

#[test]
#[ignore = ".ci/run interop"]
fn a_group_goes_back_to_earlier_offsets_and_opts_in_to_added_partitions() {
    browse_with_member(
        "seekBack",
        &["--set=offsets.history.interval.ms=200", "--set=group.offsets.new.partitions.from.start=false"],
    );
}

#[test]
#[ignore = ".ci/run interop"]
fn a_paused_job_queue_is_marked_on_every_page() {
    browse("pauseQueue", &start(&[]).http, &[]);
}

#[test]
#[ignore = ".ci/run interop"]
fn an_amqp_queue_is_shown_under_its_own_name() {
    browse("amqpNames", &start(&[]).http, &[]);
}

#[test]
#[ignore = ".ci/run interop"]
fn a_mirror_is_created_checked_and_promoted() {
    let source = start(&[]);
    browse("migrate", &start(&[]).http, &[&source.bootstrap, &source.http]);
}
