//! One table of the commands that give up replicas or access, and no records.

use super::Bench;
use crate::support::{cluster::Cluster, wait::poll};

struct Case {
    command: &'static str,
    /// Whether the command needs `--yes` without a terminal.
    always_asks: bool,
    /// A part of the preview.
    preview: &'static str,
    /// Whether what the preview announces has happened.
    has_happened: fn(&Bench) -> bool,
    /// The action and the resource in the audit trail.
    trace: [&'static str; 2],
}

fn has_replicas(bench: &Bench, topic: &str, count: usize) -> bool {
    let partitions = bench.rows(&format!("topic describe {topic}"));
    partitions
        .iter()
        .all(|partition| partition["replicas"].as_array().is_some_and(|nodes| nodes.len() == count))
}

fn is_denied(bench: &Bench, line: &str) -> bool {
    bench.site.run(line).code == Some(5)
}

/// The last one takes the access that the others need.
const CASES: &[Case] = &[
    Case {
        command: "topic set-replication factor -r 1",
        always_asks: true,
        preview: "topic 'factor': 2 partitions would go from 3 replicas to 1",
        has_happened: |bench| has_replicas(bench, "factor", 1),
        trace: ["partitions_reassigned", "factor"],
    },
    Case {
        command: "cluster reassign assigned 0:1,2",
        always_asks: false,
        preview: "topic 'assigned': 1 partition would go from 3 replicas to 2",
        has_happened: |bench| has_replicas(bench, "assigned", 2),
        trace: ["partitions_reassigned", "assigned"],
    },
    Case {
        command: "cluster config set node.state=maintenance --node 3",
        always_asks: false,
        preview: "'alluvium cluster maintenance on' does",
        has_happened: |bench| bench.site.ok("cluster info").contains("maintenance"),
        trace: ["broker_state_changed", "kafka-cluster"],
    },
    Case {
        command: "acl create ann read topic:open --deny",
        always_asks: false,
        preview: "this is the first ACL on topic:open",
        has_happened: |bench| is_denied(bench, "topic describe open"),
        trace: ["deny_acl_created", "kafka-cluster"],
    },
    Case {
        command: "acl delete ANONYMOUS alter cluster",
        always_asks: true,
        preview: "could no longer change ACLs",
        has_happened: |bench| is_denied(bench, "acl check ANONYMOUS alter cluster"),
        trace: ["acl_deleted", "kafka-cluster"],
    },
];

#[test]
#[ignore = ".ci/run long"]
fn each_preview_names_what_is_given_up() {
    let authorizer = "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    let bench = Bench::start_with(Cluster::start, &[authorizer, "allow.everyone.if.no.acl.found=true"]);
    for line in [
        "topic create factor -p 2",
        "topic create assigned open -p 1",
        "acl create ANONYMOUS alter,describe,describe-configs,alter-configs cluster",
        "cluster health --wait",
    ] {
        bench.site.ok(line);
    }

    for Case { command, always_asks, preview, has_happened, trace } in CASES {
        let lines = bench.warnings_of(&format!("{command} --dry-run"));
        assert!(lines.iter().any(|line| line.contains(preview)), "{command}: {lines:?}");
        bench.decline(command, &lines);
        assert!(!has_happened(&bench), "{command}: a dry run and a \"no\" change nothing");

        let yes = if *always_asks { " --yes" } else { "" };
        assert_eq!(
            bench.warnings_of(&format!("{command}{yes}")),
            lines,
            "{command}: a script sees the preview"
        );
        assert!(poll(|| has_happened(&bench).then_some(())).is_some(), "{command}");
        let [action, resource] = trace;
        bench.assert_traced(action, resource);
    }
}
