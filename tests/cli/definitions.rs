//! `cluster export` and `cluster apply`.

use super::{Broker, CliOutput, rows, run_with};
use crate::{
    amqp::{SETTINGS, client::Client},
    console::start_secured,
};

/// No value is in its normal form.
const EVERYTHING: &str = r#"
cluster.settings.log.retention.ms = "+099000000"
topic = [
  { name = "orders", partitions = 2, replication_factor = 3, settings = { retention.ms = -1, "segment.ms" = " 900000", min.cleanable.dirty.ratio = 1 } },
  { name = "failed", settings.errors.deadletterqueue.group.enable = "True" },
  { name = "vault", settings.deletion.protection = true },
  { name = "mqtt" }, { name = "scratch" },
]
group = [{ name = "readers", settings.consumer.session.timeout.ms = 50000 }]
queue = [{ name = "mail", partitions = 2 }, { name = "render", jobs = true, settings.errors.deadletterqueue.topic.name = "failed" }]
amqp_queue = [
  { name = "orders" }, { name = "parked" },
  { name = "to bill", partitions = 2, arguments = { x-message-ttl = 600000, x-dead-letter-exchange = "dlx" }, settings.amqp.max.length = 9 },
  { vhost = "eu", name = "plain", durable = false, topic_settings.retention.ms = 5000000 },
]
sqs_queue = [
  { name = "a.fifo", tags.team = "x", attributes = { VisibilityTimeout = "+45", RedrivePolicy = { deadLetterTargetArn = "arn:aws:sqs:r:1:z.fifo", maxReceiveCount = "3" } } },
  { name = "z.fifo", attributes.MessageRetentionPeriod = 1209600 },
]
exchange = [{ name = "shop", type = "topic" }, { name = "dlx", type = "fanout" }]
binding = [
  { source = "shop", destination = "to bill", routing_key = "order.*" }, { source = "dlx", destination = "parked" },
  { source = "amq.headers", destination = "orders", arguments = '{"present": null, "size": 1}' },
]
user = [{ name = "ann" }]
quota = [{ user = "ann", client_id = "*", limits.producer_byte_rate = 1e6 }, { ip = "0::1", limits.connection_creation_rate = 50 }]
"#;

#[track_caller]
fn expect(broker: &Broker, code: i32, line: &str, input: &str) -> CliOutput {
    let ran = run_with(&broker.bootstrap, &format!("{line} --timeout 60s"), input);
    assert_eq!(ran.code, code, "{line}: {ran:?}");
    ran
}

fn export(broker: &Broker) -> String {
    expect(broker, 0, "cluster export", "").stdout
}

/// Returns the changes, with `!` after those that can delete records. Checks that a second run has none.
#[track_caller]
fn apply(broker: &Broker, flags: &str, file: &str) -> String {
    let line = format!("cluster apply - --yes -O json {flags}");
    let changes = rows(&expect(broker, 0, &line, file));
    let again = expect(broker, 0, &line, file);
    assert!(rows(&again).is_empty() && again.stderr.contains("no difference"), "{again:?}");
    let shown = changes.iter().map(|it| {
        format!("{} {}{}", it["action"], it["name"], if it["deletes_records"] == true { "!" } else { "" })
    });
    Vec::from_iter(shown).join(", ").replace('"', "")
}

#[test]
fn an_export_makes_another_cluster_equal() {
    let [first, second] = [(); 2].map(|()| Broker::ephemeral_with(&SETTINGS));
    let empty = export(&first);
    expect(&first, 2, "cluster apply -", EVERYTHING);
    let preview = expect(&first, 0, "cluster apply - --dry-run", EVERYTHING);
    assert!(
        preview.stderr.contains("'ann' needs a password") && preview.stderr.contains("fewer replicas"),
        "{preview:?}"
    );
    assert_eq!(export(&first), empty);
    apply(&first, "", &format!("\u{feff}{}", EVERYTHING.replace('\n', "\r\n")));
    expect(&first, 0, "cluster balance pause", "");
    Client::open(&first.amqp).queue("", []);
    let file = export(&first);
    for text in [
        "VisibilityTimeout = 45",
        "maxReceiveCount\":3",
        "team = \"x\"",
        "\"amqp.max.length\" = 9",
        "\"present\":null",
    ] {
        assert!(file.contains(text), "{text}: {file}");
    }
    assert!(!file.contains("paused") && !file.contains("amq.gen"), "{file}");
    assert_eq!(apply(&first, "--delete", &file), "");
    apply(&second, "--delete", &file);
    assert_eq!(export(&second), file);
    assert!(
        expect(&second, 2, &format!("cluster apply - --url {}", first.http), &file)
            .stderr
            .contains("another cluster")
    );
    let mut client = Client::open(&second.amqp);
    client.select_confirms().expect("confirms");
    client.publish(["shop", "order.new"], "one");
    assert_eq!((client.confirms(1), client.count("to bill")), (vec![true], 1));

    let shorter = file
        .replace("\"retention.ms\" = -1", "\"retention.ms\" = 9000000")
        .replace("= 45", "= 46")
        .replace("1209600", "60");
    let conflict = expect(&second, 1, "cluster apply - --yes", &shorter.replace("fanout", "direct"));
    assert!(conflict.stderr.contains("cannot be changed"), "{conflict:?}");
    assert_eq!(apply(&second, "", &shorter), "update orders!, update a.fifo, update z.fifo!");
}

#[test]
fn deleting_spares_what_the_remaining_records_depend_on() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    apply(&broker, "", EVERYTHING);
    let full = export(&broker);
    let (cut_short, trailer) = full.split_at(full.find("[file]").expect("a trailer"));
    expect(&broker, 2, "cluster apply - --delete --yes", cut_short);
    let without_http =
        expect(&broker, 1, &format!("cluster export --url {}/v1/elsewhere", broker.http), "").stdout;
    assert!(without_http.contains("# INCOMPLETE") && !without_http.contains("[[queue]]"), "{without_http}");
    assert_eq!(apply(&broker, "--delete", &without_http), "");

    let few = r#"
        topic = [{ name = "orders" }, { name = "vault" }, { name = "mail.dead" }]
        queue = [{ name = "render", jobs = true }]
        amqp_queue = [{ name = "to bill", arguments = { x-message-ttl = 600000, x-dead-letter-exchange = "dlx" } }]
        sqs_queue = [{ name = "a.fifo" }]
    "#.to_owned() + trailer;
    assert_eq!(apply(&broker, "", &few), "");
    assert_eq!(
        apply(&broker, "--delete --skip quota", &few),
        "update orders, update a.fifo, delete scratch!, update readers, delete orders!, delete vhost=eu plain!, delete shop!, \
         delete amq.headers -> orders arguments={\\present\\:null,\\size\\:1}!, delete shop -> to bill routing_key=order.*!"
    );
    let left = export(&broker);
    for text in
        ["\"retention.ms\" = -1", "log.retention.ms", "deletion.protection", "RedrivePolicy", "[[quota]]"]
    {
        assert!(left.contains(text), "{text}: {left}");
    }
    apply(&broker, "--delete", trailer);
    assert_eq!(expect(&broker, 0, "topic list -O name", "").stdout, "mqtt\nvault\n");
    assert_eq!(export(&broker).matches("[[").count(), 2);
}

#[test]
fn acls_neither_lock_the_user_out_nor_hide_topics_silently() {
    let broker =
        start_secured(&["--set=super.users=User:admin", "--set=allow.everyone.if.no.acl.found=true"]);
    let acl = |user: &str, kind: &str, name: &str| {
        format!(
            "[[acl]]\nprincipal='User:{user}'\nresource_type='{kind}'\nname='{name}'\noperations=['ALL']\n"
        )
    };
    let others = acl("ABE", "cluster", "kafka-cluster") + "[file]\ncomplete=['acl']\n";
    assert!(expect(&broker, 1, "cluster apply - --yes", &others).stderr.contains("could no longer"));
    apply(&broker, "", &(acl("ANONYMOUS", "cluster", "kafka-cluster") + &others));
    expect(&broker, 1, "cluster apply - --yes --delete", &others);
    assert_eq!(
        apply(&broker, "--delete", &(acl("*", "cluster", "kafka-cluster") + &others)),
        "create allow User:* all cluster:kafka-cluster, delete allow User:ANONYMOUS all cluster:kafka-cluster"
    );
    expect(
        &broker,
        0,
        "cluster apply - --yes",
        &(acl("ABE", "topic", "secret") + "[[topic]]\nname='secret'"),
    );
    let partial = expect(&broker, 5, "cluster export", "").stdout;
    assert!(
        partial.contains("# INCOMPLETE") && partial.contains("complete = [\"cluster\", \"group\""),
        "{partial}"
    );
}

#[test]
fn the_manuals_example_applies_and_its_acls_need_an_authorizer() {
    let manual = include_str!("../../deploy/manual/operate/definitions.md");
    let file = manual.split("```").find_map(|it| it.strip_prefix("toml")).expect("an example");
    let broker = Broker::ephemeral_with(&SETTINGS);
    assert!(expect(&broker, 1, "cluster apply - --yes", file).stderr.contains("no authorizer"));
    assert_eq!(apply(&broker, "--delete --skip acl", file), "create orders, create mail");
}
