//! `alluvium doctor --repair` on a cluster node. A repair makes the replica the only voter of its Raft group, so
//! replicas with peers must not be repaired.

use std::{fs, os::unix::fs::FileExt, path::Path};

use super::{
    doctor::{command, contents},
    files, fill, values,
};
use crate::support::{
    broker::client_command,
    cluster::{Cluster, StopMode},
    peer,
    wait::eventually,
};

fn corrupt(data: &Path, partition: &str) {
    let file = fs::File::options().write(true).open(&files(data, partition, "log")[0]).expect("a segment");
    file.write_all_at(b"corrupt", 100).expect("overwriting a record");
}

/// Runs `doctor --repair`. Returns its exit status and stderr.
fn repair(data: &Path) -> (Option<i32>, String) {
    let output = command(data, &["--repair", "--yes"]).output().expect("running it");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

fn run(cluster: &Cluster, line: &str) -> String {
    let ran = client_command().args(line.split(' ')).args(["-B", &cluster.brokers()]).output();
    let ran = ran.expect("the command");
    assert!(ran.status.success(), "{line}: {ran:?}");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}

#[test]
#[ignore = ".ci/run cluster"]
fn only_sole_replicas_are_repaired() {
    let mut cluster = Cluster::start(&mut Vec::new);
    for topic in ["shared", "sole"] {
        run(&cluster, &format!("topic create {topic} --partitions 1"));
        run(&cluster, &format!("cluster reassign {topic} 0:{}", if topic == "sole" { "2" } else { "2,1,3" }));
        eventually("node 2 has it as assigned", || {
            !run(&cluster, "cluster moves").contains(topic)
                && peer::leader(&cluster.bootstrap[1], topic, 0).is_ok_and(|it| it == cluster.bootstrap[1])
        });
        let mut connection = peer::Connection::open(&cluster.bootstrap[1]).expect("a connection");
        for start in [0, 10] {
            let batch = peer::batch(&values(topic, start..start + 10));
            assert_eq!(peer::produce(&mut connection, topic, 0, batch).expect("a response").0, 0);
        }
    }
    cluster.end(1, StopMode::Stopped);
    let data = cluster.folder.path().join("2");

    corrupt(&data, "shared-0");
    let before = contents(&data);
    let (code, output) = repair(&data);
    assert!(code == Some(6) && output.contains("Start the node"), "{code:?}: {output}");
    assert!(before == contents(&data), "doctor modified a file");

    corrupt(&data, "sole-0");
    let untouched = ["shared-0", "__cluster_metadata-0"];
    let segments = || untouched.map(|it| fs::read(&files(&data, it, "log")[0]).expect("a segment"));
    let before = segments();
    assert_eq!(repair(&data).0, Some(6), "the shared partition is still corrupt");
    assert!(before == segments(), "doctor modified a replica that has peers");
    cluster.start_all(&mut Vec::new);
    fill(cluster.nodes[0].as_ref().expect("a node"), "later", 0, 1);
    eventually("node 2 follows the metadata, and serves what is left of its partition", || {
        let read = peer::Connection::open(&cluster.bootstrap[1])
            .and_then(|mut it| peer::fetch(&mut it, "sole", 0, 10, 0));
        peer::leader(&cluster.bootstrap[1], "later", 0).is_ok() && read.is_ok_and(|it| it.records.len() == 10)
    });

    cluster.end(1, StopMode::Stopped);
    for entry in fs::read_dir(&data).expect("the directory").map(|entry| entry.expect("an entry")) {
        if entry.file_name().to_string_lossy().starts_with("checkpoint") {
            fs::remove_file(entry.path()).expect("removing a checkpoint");
        }
    }
    let before = contents(&data);
    let (code, output) = repair(&data);
    assert!(code == Some(6) && output.contains("start it with the same ID"), "{code:?}: {output}");
    assert!(before == contents(&data), "doctor modified a file");
}
