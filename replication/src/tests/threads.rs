//! Nodes with real worker threads and real connections.

use std::{
    net::TcpListener,
    sync::{Arc, mpsc},
    time::Duration,
};

use futures_util::future::join_all;
use log_store::disk::RealDisk;
use tokio::runtime::{Builder, Runtime};

use super::{Clock, batch, new_topic, options_on, sequenced, values};
use crate::{
    ClusterOptions, Node, NodeId, NodeOptions, Partition, metadata::NewTopic, tasks, tests::node_ids,
};

/// Three nodes with one, two and three workers.
struct Cluster {
    nodes: Vec<Arc<Node>>,
    runtimes: Vec<Runtime>,
    _dir: tempfile::TempDir,
}

async fn eventually<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    for _ in 0..6000 {
        if let Some(found) = check() {
            return found;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting for {what}");
}

impl Cluster {
    async fn start(partitions: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let seeds: Vec<_> = listeners.iter().map(|it| it.local_addr().unwrap().to_string()).collect();
        let mut runtimes = Vec::new();
        let mut thread = || {
            runtimes.push(Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
            runtimes.last().unwrap().handle().clone()
        };
        let starts = (1..).zip(listeners).zip(&seeds).map(|((id, listener), address)| {
            let mut options = NodeOptions {
                runtimes: (0..id).map(|_| thread()).collect(),
                heartbeat_runtime: thread(),
                cluster: Some(ClusterOptions::new(listener, address.clone(), seeds.clone(), false, None)),
                ..options_on(Arc::new(RealDisk), &dir.path().join(id.to_string()), &Clock::new())
            };
            (options.broker.id, options.broker.endpoints) = (NodeId(id), Vec::new());
            Node::start(options)
        });
        let nodes: Vec<_> = join_all(starts).await.into_iter().map(Result::unwrap).collect();
        let is_complete =
            |node: &&Arc<Node>| node.is_active_controller() && node.metadata().brokers.len() == 3;
        let controller = eventually("a controller", || nodes.iter().find(is_complete)).await;
        let partitions =
            (0..partitions as i32).map(|at| node_ids((0..3).map(|next| 1 + (at + next) % 3))).collect();
        let topic = NewTopic { partitions, is_pinned: true, ..new_topic("orders", 0) };
        controller.create_topics(vec![topic], false).await.remove(0).unwrap();
        Self { nodes, runtimes, _dir: dir }
    }

    /// The replica that leads a partition in the latest epoch, and the index of its node.
    fn leader(nodes: &[Arc<Node>], index: i32) -> Option<(usize, Arc<Partition>)> {
        let replicas = nodes.iter().enumerate().filter_map(|(at, node)| {
            let replica = node.partition(node.metadata().topics.get("orders")?.id, index)?;
            Some((replica.offsets().ok()?.epoch, at, replica))
        });
        replicas.max_by_key(|(epoch, ..)| *epoch).map(|(_, at, replica)| (at, replica))
    }

    async fn assert_none_withdraws(&self) {
        for _ in 0..40 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert!(!self.nodes.iter().any(|node| node.has_withdrawn()));
        }
    }

    async fn stop(self) {
        join_all(self.nodes.iter().map(|node| node.shutdown())).await;
        for runtime in self.runtimes {
            runtime.shutdown_background();
        }
    }
}

/// Producers on several threads write to all partitions, while the workers move between threads. The producers' pauses
/// are about as long as it takes to hibernate.
#[tokio::test]
async fn appends_from_any_thread_are_stored_once_and_in_order() {
    const BATCHES: i32 = 40;
    let cluster = Cluster::start(6).await;
    let producers =
        (0..6).flat_map(|index| (0..4).map(move |producer| (index, producer))).map(|(index, producer)| {
            let nodes = cluster.nodes.clone();
            cluster.runtimes[(index + producer) as usize].spawn(tasks::boxed(async move {
                for sequence in 0..BATCHES {
                    let batch = sequenced(producer.into(), 0, sequence, &[&format!("{producer}:{sequence}")]);
                    loop {
                        let (_, leader) = eventually("a leader", || Cluster::leader(&nodes, index)).await;
                        if leader.append_committed(batch.clone()).await.is_ok() {
                            break;
                        }
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                    if sequence % 8 == 0 {
                        tokio::time::sleep(Duration::from_millis((300 + 40 * index + sequence) as u64)).await;
                    }
                }
            }))
        });
    let moves = async {
        for worker in cluster.nodes.iter().flat_map(|node| node.workers()).cycle() {
            worker.set_spread(worker.host() == 0).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        results = join_all(producers) => {
            for result in results {
                result.unwrap();
            }
        }
        () = moves => unreachable!(),
    }
    for index in 0..6 {
        let stored = values(&eventually("a leader", || Cluster::leader(&cluster.nodes, index)).await.1, 0);
        for producer in 0..4 {
            let own = stored.iter().filter_map(|(_, value)| value.strip_prefix(&format!("{producer}:")));
            assert!(own.map(|it| it.parse::<i32>().unwrap()).eq(0..BATCHES), "partition {index}: {stored:?}");
        }
    }
    cluster.stop().await;
}

/// Heartbeats do not wait for a worker, so they alone would never reveal that it is blocked.
#[tokio::test]
async fn a_node_with_a_blocked_worker_is_replaced() {
    let cluster = Cluster::start(1).await;
    let (at, old) = eventually("a leader", || Cluster::leader(&cluster.nodes, 0)).await;
    old.append_committed(batch(&["before"])).await.unwrap();
    let (unblock, blocked) = mpsc::channel::<()>();
    old.runtime().spawn(tasks::boxed(async move { blocked.recv() }));
    let is_new = |(node, _): &(usize, Arc<Partition>)| *node != at;
    let (_, new) = eventually("a new leader", || Cluster::leader(&cluster.nodes, 0).filter(is_new)).await;
    assert_eq!(values(&new, 0), [(0, "before".to_owned())]);
    eventually("the withdrawal", || cluster.nodes[at].has_withdrawn().then_some(())).await;
    drop(unblock);
    eventually("the node's return", || (!cluster.nodes[at].has_withdrawn()).then_some(())).await;
    assert!(cluster.nodes[at].context.replicas.progress().is_on_probation());
    cluster.stop().await;
}

#[tokio::test]
async fn no_node_withdraws_if_each_has_a_blocked_worker() {
    let cluster = Cluster::start(1).await;
    let block = |node: &Arc<Node>| {
        let (unblock, blocked) = mpsc::channel::<()>();
        node.workers()[0].spawn(tasks::boxed(async move { blocked.recv() }));
        unblock
    };
    let unblock: Vec<_> = cluster.nodes.iter().map(block).collect();
    cluster.assert_none_withdraws().await;
    drop(unblock);
    cluster.stop().await;
}

/// The worker has a backlog of five seconds.
#[tokio::test]
async fn a_busy_worker_is_not_blocked() {
    let cluster = Cluster::start(1).await;
    for _ in 0..5000 {
        cluster.nodes[0].workers()[0]
            .spawn(tasks::boxed(async { std::thread::sleep(Duration::from_millis(1)) }));
    }
    cluster.assert_none_withdraws().await;
    cluster.stop().await;
}
