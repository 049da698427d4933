//! Client requests that one node forwards to another.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::join_all};
use tokio::time::timeout;

use super::{Cluster, CrashKind, on_virtual_time, sleep_ms};

const MINUTE: Duration = Duration::from_secs(60);

/// Makes a node hold each request until it is cancelled. Returns the number of requests that it holds.
fn hold_requests(cluster: &Cluster, at: usize) -> impl Fn() -> usize + use<> {
    let held = Arc::new(());
    let counted = Arc::downgrade(&held);
    cluster.node(at).set_client_handler(Arc::new(move |request, cancellation| {
        let held = Arc::clone(&held);
        cancellation.wait().map(|()| (Some(request), held).0).boxed()
    }));
    move || counted.strong_count() - 1
}

#[test]
fn a_request_is_cancelled_when_it_is_dropped_or_times_out_or_its_sender_dies() {
    on_virtual_time(async {
        let (mut cluster, [server, sender, _]) = Cluster::led_by_controller(92).await;
        cluster.network.corrupt_no_frames();
        let (id, held) = (cluster.members[server].id, hold_requests(&cluster, server));
        let node = cluster.node(sender);
        let forward = |max_wait| Box::pin(node.forward_to_node(id, "request".into(), max_wait));
        let mut dropped = join_all([MINUTE; 10].map(forward));
        let mut kept = Box::pin(join_all([MINUTE, MINUTE, Duration::from_secs(2)].map(forward)));
        assert!(
            timeout(Duration::from_secs(1), async { tokio::join!(&mut dropped, &mut kept) }).await.is_err()
        );
        assert_eq!(held(), 13);
        drop(dropped);
        sleep_ms(200).await;
        assert_eq!(held(), 3);
        assert!(timeout(Duration::from_secs(2), &mut kept).await.is_err());
        assert_eq!(held(), 2);
        // Only the end of the connection gets through.
        cluster.network.silence_connections(Duration::ZERO);
        drop(kept);
        drop(node);
        sleep_ms(200).await;
        assert_eq!(held(), 2);
        cluster.crash_node(sender, CrashKind::Killed).await;
        sleep_ms(200).await;
        assert_eq!(held(), 0);
        cluster.end().await;
    });
}

#[test]
fn a_small_request_does_not_share_the_connections_read_buffer() {
    on_virtual_time(async {
        let (cluster, [server, sender, _]) = Cluster::led_by_controller(92).await;
        cluster.network.corrupt_no_frames();
        cluster.node(server).set_client_handler(Arc::new(|request, _| {
            async move { Some(Bytes::from(request.is_unique().to_string())) }.boxed()
        }));
        let id = cluster.members[server].id;
        assert_eq!(cluster.node(sender).forward_to_node(id, "request".into(), MINUTE).await.unwrap(), "true");
        cluster.end().await;
    });
}
