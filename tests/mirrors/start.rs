//! `mirror create --start`.

use log_store::batch::BatchBuilder;

use super::site::Node;
use crate::support::{peer::now_ms, wait::eventually};

#[test]
fn a_mirror_from_the_end_skips_only_plain_history() {
    let source = Node::start(&[]);
    let mut target = Node::start(&[]);
    source.ok("topic create plain open");
    source.ok("topic create state -c cleanup.policy=compact");
    source.ok("topic create work -c retention.wait.for.groups=work");
    for topic in ["plain", "open", "state", "work"] {
        source.write(topic, "a=1 b=2");
    }
    source.commit("slow", "plain", 1);
    let mut producer = source.producer("p");
    assert_eq!(source.write_in(&mut producer, "open", "begun"), 0);

    let created = target.run(&format!("mirror create m --from {} --start end", source.bootstrap()));
    for warning in ["'state' is copied from its start", "'work' is copied from its start", "group 'slow'"] {
        assert!(created.success && created.stderr.contains(warning), "{}", created.stderr);
    }
    // The position is that of the creation, whenever the copying begins.
    target.pause();
    source.write("plain", "c");
    source.end(&producer, true);
    source.ok("topic create later");
    source.write("later", "a");
    target.ok("mirror resume m");

    for (topic, listing) in
        [("plain", "2:c"), ("open", "2:begun"), ("state", "0:1 1:2"), ("work", "0:1 1:2"), ("later", "0:a")]
    {
        eventually(topic, || target.wait_until_stable(topic).listing() == listing);
        target.wait_for_topic(topic, |status| status["lag"] == 0 && status["missed"] == 0);
    }
    assert_eq!(target.read("plain").start, 2);
    eventually("the group is at the start", || target.committed("slow", "plain").0 == 2);
    target.ok("mirror verify m");
    assert!(target.run("mirror set m start.position=start").stderr.contains("cannot be changed"));
}

#[test]
#[ignore = ".ci/run long"]
fn a_mirror_from_a_time_begins_within_a_batch_and_can_be_promoted() {
    let source = Node::start(&[]);
    let target = Node::start(&[]);
    source.ok("topic create t old");
    for (topic, ages_in_hours) in [("t", [3, 1, 0]), ("old", [5, 4, 3])] {
        let mut builder = BatchBuilder::default();
        for hours in ages_in_hours {
            builder.append(now_ms() - hours * 3_600_000, None, Some(b"v"), &[]);
        }
        assert_eq!(source.produce(topic, 0, &builder.build()).0, 0);
    }

    let create = format!("mirror create m --from {}", source.bootstrap());
    assert_eq!(target.run(&format!("{create} --start 5")).code, Some(2));
    assert!(target.run(&format!("{create} --set start.position=@-2h")).stderr.contains("is relative"));
    target.ok(&format!("{create} --start @-2h"));
    eventually("the later records are copied", || target.read("t").listing() == "1:v 2:v");
    target.wait_for_topic("old", |status| status["lag"] == 0);

    target.ok("mirror promote m");
    target.ok("mirror verify m");
    assert_eq!((target.write("old", "ours"), target.read("old").start), (3, 3));
}
