//! A user who administers a queue may pause it, and its consumers may not.

use super::{PASSWORD, fails, run_ok, start};

#[test]
#[ignore = ".ci/run long"]
fn pausing_a_queue_needs_the_permission_to_configure_it() {
    let (_broker, endpoints) = start(&["offsets.topic.num.partitions=1"]);
    let as_user =
        |user: &str, line: String| format!("-X mechanism=PLAIN -X user={user} -X password={PASSWORD} {line}");
    for user in ["admin-of-queue", "consumer"] {
        run_ok(&endpoints.open, &format!("user create {user}"));
    }

    // The arguments that name each queue.
    let queues = ["orders", "tasks --vhost /", "mail:send --vhost /", "billing --vhost /prod"];
    for queue in queues {
        let protocol = if queue == "orders" { "sqs" } else { "amqp" };
        let topic = run_ok(&endpoints.open, &format!("queue create {queue} --protocol {protocol} -O name"));
        let topic = topic.trim();
        run_ok(&endpoints.open, &format!("acl create admin-of-queue all topic:{topic}"));
        run_ok(&endpoints.open, &format!("acl create consumer read topic:{topic} group:{topic}"));
    }

    let is_paused = || run_ok(&endpoints.open, "queue list").contains("PAUSED");
    for queue in queues {
        for verb in ["pause", "resume"] {
            let line = format!("queue {verb} {queue}");
            fails(&endpoints.secured, &as_user("consumer", line.clone()), 5, "");
            assert_eq!(is_paused(), verb == "resume", "{line}");

            run_ok(&endpoints.secured, &as_user("admin-of-queue", line.clone()));
            assert_eq!(is_paused(), verb == "pause", "{line}");
        }
    }

    run_ok(&endpoints.open, "acl create admin-of-queue alter-configs group:tasks --deny");
    fails(&endpoints.secured, &as_user("admin-of-queue", "queue pause tasks".to_owned()), 5, "");
}

#[test]
#[ignore = ".ci/run long"]
fn an_acl_on_the_amqp_name_allows_a_pause_and_no_other_change() {
    let (_broker, endpoints) = start(&["offsets.topic.num.partitions=1"]);
    let as_ann = |line: &str| format!("-X mechanism=PLAIN -X user=ann -X password={PASSWORD} {line}");
    run_ok(&endpoints.open, "user create ann");
    let topic = run_ok(&endpoints.open, "queue create billing --vhost /prod -O name");

    run_ok(&endpoints.open, "acl create ann read topic:/prod.billing group:/prod.billing");
    fails(&endpoints.secured, &as_ann("queue pause billing --vhost /prod"), 5, "");

    run_ok(&endpoints.open, "acl create ann alter-configs topic:/prod.billing");
    for verb in ["pause", "resume"] {
        run_ok(&endpoints.secured, &as_ann(&format!("queue {verb} billing --vhost /prod")));
        assert_eq!(run_ok(&endpoints.open, "queue list").contains("PAUSED"), verb == "pause");
    }
    fails(
        &endpoints.secured,
        &as_ann("queue config billing --vhost /prod share.record.ttl.ms=1 --yes"),
        5,
        "",
    );

    run_ok(&endpoints.open, &format!("acl create ann alter-configs group:{} --deny", topic.trim()));
    fails(&endpoints.secured, &as_ann("queue pause billing --vhost /prod"), 5, "");
}
