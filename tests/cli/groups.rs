//! Tests of `alluvium group`, including the lag summary and offset export.

use super::{Broker, document, rows, run, run_ok, run_with, topic};
use crate::support::wait::eventually;

/// Without group names, `group lag` prints each group's total lag and a grand total. `--max` applies per group.
#[test]
fn lag_of_all_groups_has_a_total() {
    let broker = Broker::ephemeral();
    let run = |line: &str, input: &str| run_with(&broker.bootstrap, line, input);
    let run_ok = |line: &str, input: &str| {
        let ran = run(line, input);
        assert_eq!(ran.code, 0, "{line}: {ran:?}");
        ran
    };
    assert_eq!(
        run_ok("group lag", "").stdout,
        "GROUP  STATE  PARTITIONS  LAG\nTOTAL                  0    0\n"
    );
    run_ok("topic create one two --partitions 2", "");
    for topic in ["one", "two"] {
        run_ok(
            &format!("produce {topic} --jsonl"),
            "{\"value\":\"a\",\"partition\":0}\n{\"value\":\"b\",\"partition\":1}\n",
        );
    }
    run_ok("group seek behind --topics one,two --to start --create", "");
    run_ok("group seek ahead --topics one --to end --create", "");
    let table = run_ok("group lag", "").stdout;
    let expected = "\
GROUP   STATE  PARTITIONS  LAG
ahead   Empty           2    0
behind  Empty           4    4
TOTAL                   6    4
";
    assert_eq!(table, expected);
    let json = document(&run_ok("group lag -O json", ""));
    assert_eq!(json["total"], serde_json::json!({"partitions": 6, "lag": 4, "lost": 0}));
    assert_eq!(
        json["data"][1],
        serde_json::json!({"group": "behind", "state": "Empty", "partitions": 4, "lag": 4, "lost": 0})
    );
    assert_eq!(run_ok("group lag -O csv", "").stdout.lines().count(), 3, "no total row in CSV");

    // A deleted topic does not count towards lag.
    run_ok("topic delete two --yes", "");
    eventually("the group's offsets are deleted", || {
        run_ok("group lag behind -O csv", "").stdout.lines().count() == 3
    });
    assert_eq!(document(&run_ok("group lag -O json", ""))["total"]["lag"], 2);

    let over = run("group lag --max 1", "");
    assert_eq!(over.code, 6, "{over:?}");
    assert!(over.stderr.contains("'behind' is 2 records behind"), "{over:?}");
    assert_eq!(run("group lag --max 2", "").code, 0);
}

/// `group seek --to-file` accepts the output of `group export`. Together, the two commands copy offsets between groups.
#[test]
fn group_seek_reads_an_export() {
    topic("exported", 10);
    run_ok("group seek from --topics exported --to 3 --create");
    let exported = run_ok("group export from").stdout;
    assert_eq!(exported, "exported 0 3\nexported 1 3\n");
    let folder = tempfile::tempdir().expect("a directory");
    let file = folder.path().join("offsets.txt");
    std::fs::write(&file, &exported).expect("writing");
    run_ok(&format!("group seek onto --to-file {} --create", file.display()));
    assert_eq!(run_ok("group export onto").stdout, exported);
    let row = serde_json::json!({"topic": "exported", "partition": 0, "offset": 3});
    assert_eq!(rows(&run_ok("group export onto -O json"))[0], row);
    assert_eq!(run_ok("group export onto -O csv").stdout.lines().next(), Some("topic,partition,offset"));
    assert_eq!(run("group export nobody").code, 3);
}

/// Like the broker, `group delete --dry-run` rejects a non-empty group.
#[test]
fn dry_run_rejects_a_non_empty_group() {
    topic("staffed", 2);
    let mut member = super::Running::start(super::shared(), "consume staffed -g staff --jsonl");
    member.line();
    for how in ["--dry-run", "--yes", ""] {
        let ran = run(&format!("group delete staff {how}"));
        assert_eq!(ran.code, 1, "{how}: {ran:?}");
        assert!(ran.stderr.contains("the group still has members"), "{how}: {ran:?}");
    }
}

/// `group delete-offsets` deletes the offsets of topics that no member subscribes to, and keeps the others.
#[test]
fn group_delete_offsets_removes_unsubscribed_topics() {
    for name in ["forget.a", "forget.b", "kept"] {
        topic(name, 4);
    }
    run_ok("group seek forgetful --topics forget.a,forget.b,kept --to 1 --create");
    let committed = || rows(&run_ok("group export forgetful -O json")).len();
    let rejected = run("group delete-offsets forgetful --topics forget.*");
    assert_eq!(rejected.code, 2, "{rejected:?}");
    assert!(rejected.stderr.contains("Delete 4 committed offsets of group 'forgetful'?"), "{rejected:?}");
    let planned = rows(&run_ok("group delete-offsets forgetful --topics forget.a --dry-run -O json"));
    let row = |partition: i64, result: &str| serde_json::json!({"topic": "forget.a", "partition": partition, "committed": 1, "result": result});
    assert_eq!(planned, [row(0, "would be deleted"), row(1, "would be deleted")]);
    assert_eq!(committed(), 6);
    let done = rows(&run_ok("group delete-offsets forgetful --topics forget.a --yes -O json"));
    assert_eq!(done, [row(0, "deleted"), row(1, "deleted")]);
    assert_eq!(committed(), 4);

    let mut member = super::Running::start(super::shared(), "consume kept -g forgetful --jsonl");
    member.line();
    for how in ["--yes", "--dry-run", ""] {
        let read = run(&format!("group delete-offsets forgetful --topics kept {how}"));
        assert_eq!(read.code, 1, "{how}: {read:?}");
        assert!(read.stderr.contains("a member of the group reads this topic"), "{how}: {read:?}");
        assert_eq!(run(&format!("group delete-offsets forgetful --topics forget.a {how}")).code, 3, "{how}");
        assert_eq!(run(&format!("group delete-offsets nobody --topics kept {how}")).code, 3, "{how}");
    }
    run_ok("group delete-offsets forgetful --topics forget.b --yes");
    assert_eq!(committed(), 2);
}
