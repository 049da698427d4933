//! Seeks in some of a topic's partitions.

use crate::{
    mirrors::site::Site,
    support::{broker::Broker, toolchain},
};

#[test]
fn a_seek_moves_only_the_partitions_that_it_names() {
    let broker = Broker::ephemeral_with(&["--set=offsets.topic.num.partitions=1"]);
    let site = Site::at(&broker.bootstrap);
    site.ok("topic create t -p 3");
    for partition in 0..3 {
        site.ok(&format!("produce t -p {partition} a b c d"));
    }
    site.ok("group seek g --topics t --to start");
    let offsets = || site.ok("group export g");

    site.ok("group seek g --to +1 --partitions 1");
    assert_eq!(offsets(), "t 0 0\nt 1 1\nt 2 0\n");
    site.ok("group seek g --to +1 --topics t:0,1");
    assert_eq!(offsets(), "t 0 1\nt 1 2\nt 2 0\n");
    assert!(toolchain::run(&mut site.command("group seek g --to-file -"), "t 2 3\n").success);
    assert_eq!(offsets(), "t 0 1\nt 1 2\nt 2 3\n");

    for (wrong, code) in [("--partitions 1,7", 3), ("--topics t:7", 3), ("--topics t:x", 2)] {
        assert_eq!(site.run(&format!("group seek g --to +1 {wrong}")).code, Some(code), "{wrong}");
    }
    assert_eq!(offsets(), "t 0 1\nt 1 2\nt 2 3\n");

    site.ok("group seek partly --topics t:0 --to end");
    let preview = site.run("group seek partly --topics t --to end --dry-run").stderr;
    assert!(preview.contains("skips 8 records"), "it has read nothing of the other partitions: {preview}");

    site.ok("queue seek q t --to start");
    site.ok("queue seek q t --to end --partitions 2");
    let described = site.ok("queue describe q -O csv");
    assert_eq!(described.lines().skip(1).collect::<Vec<_>>(), ["t,0,0,4", "t,1,0,4", "t,2,4,0"]);
}
