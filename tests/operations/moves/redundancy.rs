//! Commands that leave fewer replicas or voters say so first.

use super::Site;
use crate::support::{terminal::answer_prompt, wait::eventually};

#[test]
#[ignore = ".ci/run long"]
fn commands_that_reduce_redundancy_show_a_preview() {
    let site = Site::of(5);
    site.create_on("orders", &[1, 2, 3]);
    site.run("consume orders -g billing -o start -e").succeeds();
    eventually("the offsets have five replicas", || {
        site.assignment("__consumer_offsets").iter().all(|nodes| nodes.len() == 5)
    });

    let fewer = "topic 'orders': 1 partition would go from 3 replicas to 2, and tolerate no failure";
    let voters = "the metadata quorum would go from 5 voters to 3, and tolerate 1 failure";
    let offsets = "topic '__consumer_offsets': 5 partitions would go from 5 replicas to 3";
    for (line, preview) in [
        ("cluster reassign orders 0:1,2", fewer),
        ("topic set-replication orders -r 2", fewer),
        ("cluster decommission 5", voters),
        ("cluster decommission 5", offsets),
    ] {
        let dry_run = site.run(&format!("{line} --dry-run")).succeeds();
        assert!(dry_run.stderr.contains(preview), "{dry_run:?}");

        let (code, shown) = answer_prompt(&site.brokers(), line, || "n\n".to_owned());
        assert!(code == Some(1) && shown.contains(preview), "{line}: {shown}");
    }
    assert_eq!(site.assignment("orders"), [[1, 2, 3]]);
    assert!(site.run("cluster info -O json").rows().iter().all(|row| row["state"] == "up"));

    assert_eq!(site.run("cluster reassign orders 0:1,2,4 --dry-run").succeeds().stderr, "");
    site.run("cluster reassign orders 7:1,2 --dry-run").fails(3, "orders:7");
    site.run("cluster reassign orders 0:1,2,9 --dry-run").fails(1, "there is no node 9");

    // A script gets the preview, and no question.
    assert!(site.run("cluster reassign orders 0:1,2").succeeds().stderr.contains(fewer));
    eventually("the replica is removed", || site.assignment("orders") == [[1, 2]]);
    assert!(site.run("cluster decommission 5 --wait").succeeds().stderr.contains(voters));
    eventually("the previewed numbers hold", || {
        let quorum = site.run("cluster quorum -O json").rows();
        quorum.iter().filter(|row| row["role"] != "observer").count() == 3
            && site.assignment("__consumer_offsets").iter().all(|nodes| nodes.len() == 3)
    });
}
