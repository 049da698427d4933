//! The tasks that accept clients on each port.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use alluvium_http::Port;
use alluvium_kafka::{KafkaBroker, connection};
use alluvium_security::log_limit::WarningLimiter;
use alluvium_service::{
    access::{
        connections::{Admission, ByAddress},
        listener::Authenticator,
        port::Port as GuestPort,
    },
    broker::Broker,
};
use anyhow::Context as _;
use replication::workers::Worker;
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinHandle,
};

use super::{
    guests,
    threads::{Balancer, RuntimeThread},
};

/// How many connections may wait for a Kafka listener to accept them.
const LISTEN_BACKLOG: u32 = 1_024;

/// The tasks that accept clients, one for each port.
#[derive(Default)]
pub(super) struct Acceptors {
    /// Counts each address's connections across all ports.
    by_address: ByAddress,
    tasks: Vec<JoinHandle<()>>,
}

impl Acceptors {
    /// Accepts HTTP clients on the first of `threads`, and spreads them over all.
    pub(super) fn start_http(
        &mut self,
        ports: impl Iterator<Item = Port>,
        broker: &Arc<Broker>,
        threads: &[RuntimeThread],
        has_mqtt: bool,
    ) {
        for port in ports {
            let balancer = Balancer::new(threads.iter().map(|thread| Worker::on(&thread.runtime)).collect());
            let serving = port.serve(
                Arc::clone(broker),
                Arc::clone(&self.by_address),
                guests::of_http(has_mqtt),
                Box::new(move |connection| balancer.spawn_pinned(connection)),
            );
            self.tasks.push(threads[0].runtime.spawn(serving));
        }
    }

    /// Accepts AMQP and MQTT clients.
    pub(super) fn start_guests(
        &mut self,
        ports: impl Iterator<Item = GuestPort>,
        broker: &Arc<Broker>,
        balancer: &Arc<Balancer>,
    ) {
        for port in ports {
            let balancer = Arc::clone(balancer);
            let spawn = move |connection| balancer.spawn_pinned(connection);
            let serving = port.serve(Arc::clone(broker), Arc::clone(&self.by_address), spawn);
            self.tasks.push(tokio::spawn(serving));
        }
    }

    /// Accepts Kafka clients. There is one socket and one entry of `authenticators` for each listener.
    pub(super) fn start_kafka(
        &mut self,
        sockets: Vec<(TcpSocket, SocketAddr)>,
        authenticators: Vec<Option<Arc<Authenticator>>>,
        kafka: &Arc<KafkaBroker>,
        balancer: &Arc<Balancer>,
    ) -> anyhow::Result<()> {
        for (index, ((socket, _), authenticator)) in sockets.into_iter().zip(authenticators).enumerate() {
            let listener = socket.listen(LISTEN_BACKLOG).context("could not listen")?;
            let by_address = Arc::clone(&self.by_address);
            let serving =
                accept(Arc::clone(kafka), listener, index, authenticator, by_address, Arc::clone(balancer));
            self.tasks.push(tokio::spawn(serving));
        }
        Ok(())
    }

    /// Closes the ports. Established connections stay open.
    pub(super) fn stop(&mut self) {
        for task in self.tasks.drain(..) {
            task.abort();
        }
    }
}

/// Accepts the clients of one listener, within the limits that [`Admission`] checks.
async fn accept(
    broker: Arc<KafkaBroker>,
    listener: TcpListener,
    index: usize,
    authenticator: Option<Arc<Authenticator>>,
    by_address: ByAddress,
    balancer: Arc<Balancer>,
) {
    let begun = broker.clock.instant();
    let (failures, admission) = (WarningLimiter::default(), Admission::new(&broker, by_address));
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                if let Some(more) = failures.try_log(broker.clock.instant() - begun) {
                    tracing::warn!(%error, more, "could not accept a connection");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let Some((peer, slot)) = admission.admit(peer) else { continue };
        // Disable Nagle's algorithm, so that a small response does not wait for the previous one's TCP ACK.
        let _ = stream.set_nodelay(true);
        let (broker, authenticator) = (Arc::clone(&broker), authenticator.clone());
        // Register the socket with the worker's runtime instead of this one.
        let stream = stream.into_std();
        balancer.spawn(async move {
            let _slot = slot;
            match stream.and_then(TcpStream::from_std) {
                Ok(stream) => connection::serve(broker, stream, peer, index, authenticator).await,
                Err(error) => tracing::warn!(%error, %peer, "could not serve a connection"),
            }
        });
    }
}
