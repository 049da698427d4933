//! A whole migration from a secured Kafka and back, by the two guides, through a slow link.

use std::{fs, process::Command, time::Duration};

use tempfile::TempDir;

use super::{Running, guide::Guide};
use crate::{
    security::tls::certificates,
    support::{
        broker::{client_command, without_test_variables},
        cluster::Cluster,
        machine::heavy_test,
        ports::free_addresses,
        slow_link::SlowLink,
        toolchain::{self, Kafka, run, run_checked},
        wait::{eventually, poll},
    },
};

const PASSWORD: &str = "canary-of-a-password";
const LINK_BYTES_PER_SECOND: u32 = 1_000_000;
const LINK_DELAY: Duration = Duration::from_millis(50);

/// Kafka has a plain listener for the test's own checks, and two secured ones: `near` for the applications, and `far`, which
/// advertises the link.
fn secured_kafka(certs: &str, near: &str, far: &str, link: &str) -> Kafka {
    toolchain::kafka_with(|port| {
        let plain = format!("PLAINTEXT://127.0.0.1:{port}");
        let login = "scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;";
        let settings = format!(
            "listeners={plain},NEAR://{near},FAR://{far},CONTROLLER://127.0.0.1:{}
            advertised.listeners={plain},NEAR://{near},FAR://{link}
            listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,NEAR:SASL_SSL,FAR:SASL_SSL
            listener.name.near.{login}
            listener.name.far.{login}
            sasl.enabled.mechanisms=SCRAM-SHA-512
            ssl.keystore.type=PEM
            ssl.keystore.location={certs}/broker.pem
            authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
            super.users=User:ANONYMOUS;User:admin
            offsets.topic.num.partitions=1
            transaction.state.log.num.partitions=1",
            port + 1
        );
        settings.lines().map(|line| line.trim().to_owned()).collect()
    })
}

/// The operator's directory, and the applications, which log what they write and read in it.
struct Company {
    folder: TempDir,
    certs: String,
}

impl Company {
    fn file(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    /// A file that is not written yet has none.
    fn sorted_lines(&self, name: &str) -> Vec<String> {
        sorted_lines(&fs::read_to_string(self.file(name)).unwrap_or_default())
    }

    fn write_credentials(&self, name: &str, user: &str) {
        let text = format!(
            "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-512\nssl.truststore.type=PEM\nssl.truststore.location={}/ca.pem\n\
             sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required username=\"{user}\" password=\"{PASSWORD}\";\n",
            self.certs
        );
        fs::write(self.file(name), text).expect("writing");
    }

    fn application(&self, script: &str, user: &str, arguments: &[&str]) -> Running {
        let mut command = Command::new(toolchain::python());
        command.arg(toolchain::sources().join("python").join(script)).args(arguments);
        command.args(["security.protocol=SASL_SSL", "sasl.mechanism=SCRAM-SHA-512"]);
        command.arg(format!("sasl.username={user}")).arg(format!("sasl.password={PASSWORD}"));
        Running::start(command.arg(format!("ssl.ca.location={}/ca.pem", self.certs)))
    }

    /// An idempotent and a transactional producer. `phase` makes their values unique.
    fn producers(&self, bootstrap: &str, phase: &str) -> Producers {
        let log = self.file("acknowledged");
        let plain = [bootstrap, "orders", &format!("web-{phase}"), &log];
        let transactional = [bootstrap, "orders", &format!("till-{phase}"), &log, "transactional.id=till"];
        Producers(vec![
            self.application("moving_producer.py", "shop", &plain),
            self.application("moving_producer.py", "shop", &transactional),
        ])
    }

    fn member(&self, bootstrap: &str, group: &str) -> Running {
        self.application("moving_group.py", "reader", &[bootstrap, "orders", group, &self.file(group)])
    }

    #[track_caller]
    fn wait_for_more(&self, name: &str, count: usize) {
        let before = self.sorted_lines(name).len();
        eventually(&format!("{name} grows"), || self.sorted_lines(name).len() >= before + count);
    }
}

struct Producers(Vec<Running>);

impl Producers {
    fn finish(self) {
        for producer in self.0 {
            producer.finish();
        }
    }
}

fn sorted_lines(text: &str) -> Vec<String> {
    let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

fn command(bootstrap: &str, line: &str) -> Command {
    let mut command = client_command();
    without_test_variables(&mut command).args(["-B", bootstrap, "--timeout", "60s"]).args(line.split(' '));
    command
}

/// Lines of 900 kB that do not compress.
fn scans(first: u64, count: u64) -> String {
    let mut text = String::new();
    for line in first..first + count {
        let mut state = line + 1;
        for _ in 0..900_000 {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            text.push(char::from(b'0' + (state >> 58) as u8));
        }
        text.push('\n');
    }
    text
}

/// `billing` moves before the producers, and `audit` with them. Both are behind whenever they change clusters.
#[test]
#[ignore = ".ci/run interop"]
fn a_secured_kafka_is_left_and_returned_to_by_the_guides_through_a_slow_link() {
    let _turn = heavy_test();
    let (_certificates, certs) = certificates();
    let company = Company { folder: tempfile::tempdir().expect("a directory"), certs: certs.clone() };
    company.write_credentials("admin.properties", "admin");
    company.write_credentials("alluvium.properties", "admin");
    company.write_credentials("mirror.properties", "mirror");
    company.write_credentials("writer.properties", "writer");

    let [near, far, link] = free_addresses(3).try_into().expect("three addresses");
    let kafka = secured_kafka(&certs, &near, &far, &link);
    let _link = SlowLink::open(&link, &far, LINK_BYTES_PER_SECOND, LINK_DELAY);
    let at_kafka = |line: &str, input: &str| run_checked(&mut command(&kafka.bootstrap, line), input).stdout;
    for user in ["admin", "mirror", "writer", "shop", "reader"] {
        at_kafka(&format!("user create {user}"), PASSWORD);
    }
    at_kafka("acl create shop write topic:orders transactional-id:till", "");
    at_kafka("acl create reader read topic:orders group:billing group:audit", "");
    at_kafka("topic create orders scans -p 3", "");
    at_kafka("produce scans", &scans(0, 24));

    let password = format!("--set=admin.password={PASSWORD}");
    let cluster =
        Cluster::start(&mut || ["--secure", "--certs", &certs, &password].map(str::to_owned).into());
    let alluvium = cluster.brokers();
    let here = |line: &str| {
        command(&alluvium, &format!("{line} --command-config {}", company.file("alluvium.properties")))
    };
    eventually("the cluster is ready", || run(&mut here("cluster health"), "").success);

    let producers = company.producers(&near, "before");
    let billing = company.member(&near, "billing");
    let audit = company.member(&near, "audit");
    company.wait_for_more("billing", 100);
    company.wait_for_more("audit", 100);

    let mut guide = Guide::migration(company.folder.path(), &link, &alluvium);
    guide.follow_until("--group");
    for user in ["shop", "reader"] {
        run_checked(&mut here(&format!("user create {user}")), PASSWORD);
    }
    billing.finish();
    guide.follow_until("mirror verify");
    let billing = company.member(&alluvium, "billing");
    company.wait_for_more("billing", 100);
    guide.follow_until("acl delete");

    audit.finish();
    company.wait_for_more("acknowledged", 100);
    producers.finish();
    guide.follow_until("mirror delete");

    let producers = company.producers(&alluvium, "between");
    let audit = company.member(&alluvium, "audit");
    run_checked(&mut here("produce scans"), &scans(24, 12));
    company.wait_for_more("audit", 600);
    audit.finish();
    company.wait_for_more("billing", 300);
    billing.finish();
    company.wait_for_more("acknowledged", 300);
    producers.finish();

    let page = include_str!("../../deploy/manual/guides/return-to-kafka.md");
    Guide::new(page, company.folder.path(), &link, &alluvium).follow_to_end();

    let producers = company.producers(&near, "after");
    let members = ["billing", "audit"].map(|group| company.member(&near, group));
    company.wait_for_more("acknowledged", 100);
    producers.finish();
    let acknowledged = company.sorted_lines("acknowledged");
    for (group, member) in ["billing", "audit"].into_iter().zip(members) {
        poll(|| (company.sorted_lines(group).len() >= acknowledged.len()).then_some(()));
        member.finish();
        let read = company.sorted_lines(group);
        let skipped: Vec<_> =
            acknowledged.iter().filter(|value| read.binary_search(value).is_err()).collect();
        assert!(skipped.is_empty(), "{group} has skipped {} records: {skipped:?}", skipped.len());
        assert_eq!(read.len(), acknowledged.len(), "{group} has repeated records");
    }

    let in_kafka = |topic: &str| {
        let mut kcat = Command::new(toolchain::kcat());
        kcat.args(["-Ceq", "-b", &kafka.bootstrap, "-t", topic, "-X", "isolation.level=read_committed"]);
        sorted_lines(&run_checked(&mut kcat, "").stdout)
    };
    assert!(in_kafka("orders") == acknowledged, "Kafka does not have each acknowledged record once");
    assert!(in_kafka("scans") == sorted_lines(&scans(0, 36)), "Kafka does not have each large record once");
    println!("{} acknowledged records", acknowledged.len());
}
