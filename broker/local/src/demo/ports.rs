//! The ports of the demo's brokers.
//!
//! Each port is bound once, in this module, and the socket is passed to the broker. With `--chaos`, the demo keeps a
//! duplicate of each socket open across broker restarts. No other process can therefore take a port after the demo has
//! chosen it.

use std::{
    io,
    net::{Ipv4Addr, TcpListener},
    time::Duration,
};

use futures_util::future::try_join_all;

use alluvium_service::launch::Sockets;

const KAFKA: u16 = 9092;
const HTTP: u16 = 8082;
const AMQP: u16 = 5672;
const MQTT: u16 = 1883;
const ADMIN: u16 = 9644;

/// Maximum number of attempts to find a range of free ports. Each attempt starts the range at an ephemeral port.
const ATTEMPTS: usize = 1000;

/// Binds the sockets of `count` brokers. Their Kafka ports are consecutive, and so are their HTTP, AMQP and MQTT ports.
///
/// `port` is the `--port` argument. An explicit port must be free; a default port that is in use is replaced by a free
/// one.
pub(super) fn bind(port: Option<u16>, count: u16) -> io::Result<Vec<Sockets>> {
    let kafka = match port {
        None => preferred_range(KAFKA, count)?,
        Some(0) => free_range(count)?,
        Some(first) => range(first, count)?,
    };

    // Use the default HTTP, AMQP and MQTT ports only with the default Kafka port. Otherwise leave them for another broker that may run
    // on this machine.
    let protocol_range = |first| {
        if port.is_none_or(|port| port == KAFKA) { preferred_range(first, count) } else { free_range(count) }
    };
    let http = protocol_range(HTTP)?;
    let amqp = protocol_range(AMQP)?;
    let mqtt = protocol_range(MQTT)?;

    let mut default_admin = if port.is_none() { listen(ADMIN).ok() } else { None };
    let mut sockets = Vec::new();
    for (((kafka, http), amqp), mqtt) in kafka.into_iter().zip(http).zip(amqp).zip(mqtt) {
        let admin = match default_admin.take() {
            Some(listener) => listener,
            None => listen(0)?,
        };
        sockets.push(Sockets { kafka, http, amqp, mqtt, admin, peer: listen(0)? });
    }
    Ok(sockets)
}

/// Resets every connection to a broker that is down, until the future is dropped.
///
/// The demo keeps the broker's sockets listening, so without the resets a client would hang in the accept backlog. The
/// sockets must keep listening to reserve their ports. On Linux, another process can use `SO_REUSEADDR` to take a port
/// that is only bound.
pub(super) async fn reject_connections(sockets: &Sockets) -> io::Result<()> {
    try_join_all(sockets.all().map(reject)).await.map(drop)
}

async fn reject(listener: &TcpListener) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(listener.try_clone()?)?;
    loop {
        match listener.accept().await {
            // A linger time of zero makes the close send RST. If it cannot be set, the client sees EOF.
            Ok((stream, _)) => _ = rustix::net::sockopt::set_socket_linger(&stream, Some(Duration::ZERO)),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

fn preferred_range(first: u16, count: u16) -> io::Result<Vec<TcpListener>> {
    range(first, count).or_else(|_| free_range(count))
}

/// Consecutive ports, starting at one that the system chooses.
fn free_range(count: u16) -> io::Result<Vec<TcpListener>> {
    for _ in 0..ATTEMPTS {
        let first = listen(0)?;
        if let Ok(rest) = range(first.local_addr()?.port().saturating_add(1), count - 1) {
            return Ok([first].into_iter().chain(rest).collect());
        }
    }
    Err(io::Error::other(format!("could not find {count} consecutive free ports")))
}

fn range(first: u16, count: u16) -> io::Result<Vec<TcpListener>> {
    let too_high = || io::Error::other(format!("{count} ports from {first} on exceed 65535"));
    (0..count).map(|index| listen(first.checked_add(index).ok_or_else(too_high)?)).collect()
}

fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| {
        io::Error::new(error.kind(), format!("could not listen on 127.0.0.1:{port}: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use tokio::{io::AsyncReadExt, net::TcpStream};

    use super::*;

    fn port(listener: &TcpListener) -> u16 {
        listener.local_addr().unwrap().port()
    }

    #[test]
    fn a_taken_default_is_replaced_and_a_taken_explicit_port_is_an_error() {
        let taken = listen(0).unwrap();
        let ports: Vec<_> = preferred_range(port(&taken), 7).unwrap().iter().map(port).collect();
        assert!(ports.iter().copied().eq(ports[0]..=ports[0] + 6) && !ports.contains(&port(&taken)));
        assert_eq!(bind(Some(port(&taken)), 1).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        assert!(range(u16::MAX, 2).is_err());
    }

    #[tokio::test]
    async fn a_broker_that_is_down_keeps_its_ports_and_resets_connections() {
        let sockets = bind(Some(0), 1).unwrap().remove(0);
        let clients = async {
            for port in sockets.all().map(port) {
                assert_eq!(listen(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
                let read = async { TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?.read_u8().await };
                assert_eq!(read.await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
            }
        };
        tokio::select! {
            ended = reject_connections(&sockets) => panic!("{ended:?}"),
            done = tokio::time::timeout(Duration::from_secs(60), clients) => done.unwrap(),
        }
    }
}
