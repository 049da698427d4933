//! Node ID ownership and cluster bootstrap rules.

use std::{fs, thread};

use rustix::process::Signal;

use super::{Host, Site};
use crate::support::{
    broker::{Broker, http_get},
    cluster::{StopMode, copy},
    wait::eventually,
};

#[test]
#[ignore = ".ci/run cluster"]
fn members_keep_their_ids_and_can_change_their_addresses() {
    let mut site = Site::of(3);
    site.fill();
    assert_running_members_keep_their_ids(&site);
    assert_nodes_can_change_their_addresses(&mut site);
}

fn assert_running_members_keep_their_ids(production: &Site) {
    let mut other = Site { seeds: production.seeds.clone(), ..Site::new() };
    for id in 1..=3 {
        assert!(other.rejection(id, &[]).contains(&format!("node {id} is running at")));
        assert!(
            fs::read_dir(other.data(id)).map_or(0, Iterator::count) == 0,
            "a rejected start leaves no file"
        );
        production.nodes[&id].signal(Signal::STOP);
        copy(&production.data(id), &other.data(id));
        production.nodes[&id].signal(Signal::CONT);
        production.wait_until_healthy();
        assert!(other.rejection(id, &[]).contains("--new-cluster"));
    }
    // A second node with a running member's ID is rejected even if it advertises that member's address.
    other.hosts.get_mut(&3).expect("a host").peer.clone_from(&production.hosts[&3].peer);
    assert!(other.rejection(3, &[]).contains("node 3 is running at"));
    fs::create_dir(other.data(4)).expect("a directory");
    other.rejection(4, &["--set=cluster.id=another"]);
    assert_eq!(fs::read_dir(other.data(4)).expect("the directory").count(), 0);
    production.assert_filled(0);
    for node in production.nodes.values() {
        assert!(!node.log().contains("gets new ones") && !node.log().contains("fenced"), "{}", node.log());
    }
}

/// Expects one earlier call of `Site::assert_filled`.
fn assert_nodes_can_change_their_addresses(site: &mut Site) {
    // Change node addresses in three rounds. First one node moves and keeps its old seed list. Then a majority of the
    // nodes move. Finally all nodes move and get a new seed list.
    for (round, ids) in [&[3][..], &[2, 3], &[1, 2, 3]].into_iter().enumerate() {
        site.end(ids, StopMode::Stopped);
        for id in ids.iter() {
            site.hosts.insert(*id, Host::new());
        }
        if ids.len() == 3 {
            site.seeds = site.hosts.values().take(3).map(|it| &*it.peer).collect::<Vec<_>>().join(",");
        }
        site.start(ids);
        site.wait_until_healthy();
        site.assert_filled(1 + round);
    }
    site.end(&[1, 2, 3], StopMode::Stopped);
    site.seeds = Site::new().seeds;
    site.start(&[1, 2, 3]);
    site.assert_filled(4);
}

#[test]
#[ignore = ".ci/run cluster"]
fn empty_nodes_do_not_bootstrap_a_second_cluster() {
    let mut site = Site::of(3);
    site.fill();
    let id = site.cluster_id();
    site.end(&[1], StopMode::Killed);
    site.lose(&[2, 3]);
    let pin = format!("--set=cluster.id={}", id.as_str().expect("an ID"));
    let admin = crate::support::ports::free_addresses(2);
    let nodes = thread::scope(|scope| {
        let site = &site;
        // Neither empty node may bootstrap a new cluster: node 2 waits for every seed by default,
        // and node 3 is configured with the existing `cluster.id`.
        let flags = [vec![], vec![&*pin, "--set=cluster.bootstrap=majority"]];
        let waiting = [2, 3].into_iter().zip(flags).zip(&admin).map(|((id, flags), admin)| {
            scope.spawn(move || site.try_start(id, &[&flags[..], &["--admin-listen", admin]].concat()).ok())
        });
        let waiting: Vec<_> = waiting.collect();
        eventually("both are starting", || admin.iter().all(|it| std::net::TcpStream::connect(it).is_ok()));
        assert!(site.rejection(1, &["--set=cluster.id=another"]).contains("cluster.id is another"));
        // Wait much longer than bootstrapping a new cluster would take.
        thread::sleep(std::time::Duration::from_secs(4));
        assert!(admin.iter().all(|it| http_get(it, "/readyz").ends_with("starting\n")));
        site.run_documented("recover --data-dir /var/lib/alluvium --yes", 1).succeeds();
        let survivor = site.try_start(1, &[&pin]).ok();
        [survivor]
            .into_iter()
            .chain(waiting.into_iter().map(|it| it.join().expect("a start")))
            .collect::<Vec<_>>()
    });
    site.nodes.extend((1..).zip(nodes.into_iter().map(|node| node.expect("a node that starts"))));
    assert_eq!(site.cluster_id(), id);
    site.assert_filled(0);
}

#[test]
#[ignore = ".ci/run cluster"]
fn the_only_seed_rejoins_after_losing_its_disk() {
    let mut site = Site::new();
    site.seeds = site.hosts[&1].peer.clone();
    for id in [1, 2, 3] {
        site.start(&[id]);
    }
    site.fill();
    eventually("the quorum has three voters", || {
        site.run("cluster quorum").stdout.matches("voter").count() == 2
    });
    site.lose(&[1]);
    site.start(&[1]);
    site.wait_until_healthy();
    site.assert_filled(0);
}

#[test]
fn a_new_cluster_gets_the_id_that_is_set() {
    let broker = Broker::ephemeral_with(&["--set=cluster.id=orders-prod"]);
    assert!(super::run(&broker.bootstrap, "cluster info", "").stdout.contains("orders-prod"));
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_volume_that_was_not_mounted_at_one_start_returns_with_its_only_replicas() {
    let mut site = Site::of(3);
    site.create_on("single", &[3]);
    site.run("produce single kept").succeeds();

    let volume = site.folder.path().join("volume");
    site.end(&[3], StopMode::Stopped);
    fs::rename(site.data(3), &volume).expect("unmounting");
    assert!(site.try_start(3, &["--set=log.dir.allow.empty=false"]).is_err());
    site.start(&[3]);

    site.lose(&[3]);
    fs::rename(&volume, site.data(3)).expect("mounting");
    site.start(&[3]);
    assert_eq!(site.committed("single"), ["kept"]);
    site.wait_until_healthy();
}
