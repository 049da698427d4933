//! `kafka-consumer-groups --delete-offsets`.

use std::{
    process::{Child, Stdio},
    time::{Duration, Instant},
};

use super::{
    java::tool,
    target::{Target, fresh},
};
use crate::support::toolchain::{Printed, run, run_checked};

/// A console consumer that is killed on drop.
struct Consumer(Child);

impl Drop for Consumer {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// An active group's offsets can be deleted only for topics that no member subscribes to. `kafka-consumer-groups` does
/// not retry, so its first request must succeed even on a broker that has never had a group.
#[test]
#[ignore = ".ci/run interop"]
fn kafka_consumer_groups_deletes_offsets() {
    let target = Target::start();
    let (read, other, group) = (fresh("read"), fresh("other"), fresh("deletes"));
    let server = ["--bootstrap-server", target.bootstrap.as_str()];
    for topic in [&read, &other] {
        let mut produce = tool("ConsoleProducer", &[&server[..], &["--topic", topic]].concat());
        run_checked(&mut produce, "one\ntwo\nthree\n");
    }
    let groups = |arguments: &[&str]| -> Printed {
        let arguments = [&server[..], &["--group", &group], arguments].concat();
        run(&mut tool("consumer.group.ConsumerGroupCommand", &arguments), "")
    };
    let delete = |topic: &str| {
        let printed = groups(&["--delete-offsets", "--topic", topic]);
        printed.stdout + &printed.stderr
    };
    // The committed offset of each topic.
    let committed = || {
        let described = groups(&["--describe"]).stdout;
        let rows = described.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let of = |topic: &str| {
            let row = rows.clone().find(|row| row.get(1) == Some(&topic));
            row.and_then(|row| row[3].parse::<u32>().ok())
        };
        [of(&read), of(&other)]
    };
    let rejected = delete(&read);
    assert!(rejected.contains("The group id does not exist"), "{rejected}");
    let reset = groups(&["--reset-offsets", "--to-latest", "--execute", "--topic", &read, "--topic", &other]);
    assert!(reset.success, "{}{}", reset.stdout, reset.stderr);
    assert_eq!(committed(), [Some(3), Some(3)]);

    let arguments = [&server[..], &["--topic", &read, "--group", &group]].concat();
    let mut consumer = tool("consumer.ConsoleConsumer", &arguments);
    let consumer = Consumer(
        consumer.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("starting the consumer"),
    );
    let deadline = Instant::now() + Duration::from_secs(60);
    while !groups(&["--describe", "--state"]).stdout.contains("Stable") {
        assert!(Instant::now() < deadline, "the consumer never joined");
    }
    let rejected = delete(&read);
    assert!(rejected.contains("GroupSubscribedToTopicException"), "{rejected}");
    let deleted = delete(&other);
    assert!(deleted.contains("Successful"), "{deleted}");
    assert_eq!(committed(), [Some(3), None]);
    drop(consumer);
}
