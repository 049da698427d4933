//! Binds the ports, and serves the admin port.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use alluvium_config::{Config, Peers};
use alluvium_http::{
    Port, admin,
    admin::{Admin, pages::OriginPolicy},
};
use alluvium_security::{socket::listen, tls::Tls};
use alluvium_service::{
    access::{listener::Authenticator, port::Port as GuestPort},
    broker::Endpoint,
    clock::Clock,
    launch::{Addresses, Sockets},
    limits::Limits,
};
use anyhow::Context as _;
use replication::{ClusterOptions, PeerEncryption};
use tokio::net::{TcpListener, TcpSocket};

use super::{guards::PortSecurity, guests, threads::RuntimeThread};

/// A server's bound ports. Only the admin port is served yet.
///
/// If startup fails, the fields are dropped in the reverse of the order in which they were bound.
pub(super) struct Ports {
    pub(super) optional: OptionalPorts,
    admin_address: Option<SocketAddr>,
    pub(super) admin: Admin,
    /// What each Kafka listener advertises.
    pub(super) endpoints: Vec<Endpoint>,
    /// Holds the peer listener; `None` on a single node.
    pub(super) cluster: Option<ClusterOptions>,
    /// The socket of each Kafka listener, and the address that it is bound to.
    pub(super) kafka: Vec<(TcpSocket, SocketAddr)>,
}

impl Ports {
    /// Binds all ports, and serves the admin port. Takes the TLS state of the peer and admin ports out of `security`.
    pub(super) fn bind(
        config: &Config,
        limits: &Limits,
        clock: &Clock,
        given: Option<&Sockets>,
        security: &mut PortSecurity,
        admin_thread: &RuntimeThread,
    ) -> anyhow::Result<Self> {
        let kafka = bind_listeners(config, given)?;
        let peer_encryption = security.peers.take();
        let cluster = config
            .peers
            .as_ref()
            .map(|peers| bind_peers(config, peers, given, peer_encryption))
            .transpose()?;
        let endpoints = endpoints(config, &kafka)?;

        let admin = Admin::new(clock.clone());
        let admin_address = match &config.admin_listen {
            Some(address) => {
                let tls = security.admin.take();
                Some(admin_thread.serve(address, given, admin.clone(), tls, (config, limits))?)
            }
            None => None,
        };

        let optional = OptionalPorts::bind(config, given, &security.authenticators)?;
        Ok(Self { optional, admin_address, admin, endpoints, cluster, kafka })
    }

    pub(super) fn addresses(&self, config: &Config) -> Addresses {
        let first = &self.endpoints[0];
        Addresses {
            bootstrap: format!("{}:{}", first.host, first.port),
            admin: self.admin_address.map(|address| address.to_string()),
            http: self.optional.http.as_ref().map(Port::url),
            node_id: config.node_id,
        }
    }
}

/// The client ports besides Kafka's; `None` for one that is turned off.
pub(super) struct OptionalPorts {
    pub(super) mqtt: Option<GuestPort>,
    pub(super) amqp: Option<GuestPort>,
    pub(super) registry: Option<Port>,
    pub(super) http: Option<Port>,
}

impl OptionalPorts {
    pub(super) fn bind(
        config: &Config,
        given: Option<&Sockets>,
        authenticators: &[Option<Arc<Authenticator>>],
    ) -> anyhow::Result<Self> {
        let http = Port::bind(config, given.map(|given| &given.http), authenticators)?;
        let registry = Port::bind_registry(config, authenticators)?;
        let amqp =
            guests::bind(alluvium_amqp::PROTOCOL, config, given.map(|given| &given.amqp), authenticators)?;
        let mqtt =
            guests::bind(alluvium_mqtt::PROTOCOL, config, given.map(|given| &given.mqtt), authenticators)?;
        Ok(Self { mqtt, amqp, registry, http })
    }

    pub(super) fn serves_http(&self) -> bool {
        self.http.is_some() || self.registry.is_some()
    }

    /// The address that the HTTP port is bound to; empty if there is no such port.
    pub(super) fn http_address(&self) -> String {
        self.http.as_ref().map(|port| port.address().to_string()).unwrap_or_default()
    }

    pub(super) fn urls(&self, config: &Config) -> Urls {
        Urls {
            console: self.http.as_ref().and_then(|port| port.advertised_url(config)),
            registry: self.registry.as_ref().map(Port::url),
            amqp: self.amqp.as_ref().map(GuestPort::url),
            mqtt: self.mqtt.as_ref().map(GuestPort::url),
        }
    }
}

/// Where clients reach the optional ports.
pub(super) struct Urls {
    /// The advertised URL of the HTTP port.
    pub(super) console: Option<String>,
    pub(super) registry: Option<String>,
    pub(super) amqp: Option<String>,
    pub(super) mqtt: Option<String>,
}

/// Binds the peer listener.
fn bind_peers(
    config: &Config,
    peers: &Peers,
    given: Option<&Sockets>,
    peer_encryption: Option<Arc<dyn PeerEncryption>>,
) -> anyhow::Result<ClusterOptions> {
    let what = || format!("could not listen for other nodes on {}", peers.listen);
    let listener = listen(given.map(|given| &given.peer), &peers.listen).with_context(what)?;
    let address = match peers.advertise.strip_suffix(":0") {
        Some(host) => format!("{host}:{}", listener.local_addr()?.port()),
        None => peers.advertise.clone(),
    };
    warn_if_unreachable(&address, listener.local_addr()?);

    let topics_grow = config.default_replication_factor.is_none();
    let options = ClusterOptions::new(listener, address, peers.seeds.clone(), topics_grow, peer_encryption);
    Ok(options.require_all_seeds(config.values["cluster.bootstrap"].0.eq_ignore_ascii_case("all")))
}

/// Debian's hosts file resolves a machine's own name to 127.0.1.1, at which no other machine reaches it.
fn warn_if_unreachable(advertised: &str, bound: SocketAddr) {
    let host = advertised.rsplit_once(':').map_or(advertised, |(host, _)| host);
    let is_name = host != "localhost" && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err();

    if is_name && bound.ip().is_loopback() {
        tracing::warn!(
            "this node advertises {advertised}, but listens for other nodes on {bound}, which other machines cannot reach. \
             Listen on 0.0.0.0, and give the name with --peer-advertise and --advertise"
        );
    }
}

fn bind_listeners(
    config: &Config,
    mut given: Option<&Sockets>,
) -> anyhow::Result<Vec<(TcpSocket, SocketAddr)>> {
    config
        .listeners
        .iter()
        .map(|listener| {
            if let Some(given) = given.take() {
                let socket = given.kafka_socket()?;
                if let Some(bytes) = config.socket_send_buffer_bytes {
                    socket.set_send_buffer_size(bytes)?;
                }
                return Ok((socket, given.kafka.local_addr()?));
            }
            let what =
                || format!("could not listen on {}://{}:{}", listener.name, listener.host, listener.port);
            let addresses = listener.addresses().with_context(what)?;
            let address = *addresses.first().with_context(what)?;
            let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
                .with_context(what)?;
            socket.set_reuseaddr(true)?;
            // Accepted connections inherit the send buffer size.
            if let Some(bytes) = config.socket_send_buffer_bytes {
                socket.set_send_buffer_size(bytes)?;
            }
            socket.bind(address).with_context(what)?;
            let bound = socket.local_addr()?;
            Ok((socket, bound))
        })
        .collect()
}

fn endpoints(config: &Config, sockets: &[(TcpSocket, SocketAddr)]) -> anyhow::Result<Vec<Endpoint>> {
    Ok(config
        .listeners
        .iter()
        .zip(sockets)
        .map(|(listener, (_, bound))| Endpoint {
            listener: listener.name.clone(),
            host: listener.advertised_host.clone(),
            port: if listener.advertised_port == 0 { bound.port() } else { listener.advertised_port },
        })
        .collect())
}

impl RuntimeThread {
    pub(super) fn serve(
        &self,
        address: &str,
        given: Option<&Sockets>,
        admin: Admin,
        tls: Option<Arc<Tls>>,
        (config, limits): (&Config, &Limits),
    ) -> anyhow::Result<SocketAddr> {
        let what = format!("could not serve the admin port on {address} (--admin-listen, or admin.listen)");
        let listener = listen(given.map(|given| &given.admin), address).with_context(|| what.clone())?;
        listener.set_nonblocking(true)?;
        let bound = listener.local_addr()?;
        let _guard = self.runtime.enter();
        let listener = TcpListener::from_std(listener).with_context(|| what)?;
        self.runtime.spawn(admin::port::serve(
            listener,
            admin::router(admin),
            tls,
            OriginPolicy::new(config),
            limits.admin_connections(),
        ));
        Ok(bound)
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn connections_have_the_send_buffer_that_is_set() {
        let buffer = async |bytes: &str| {
            let set = [("listeners", "PLAINTEXT://127.0.0.1:0"), ("socket.send.buffer.bytes", bytes)];
            let (socket, address) = bind_listeners(&Config::with(&set).unwrap(), None).unwrap().remove(0);
            let listener = socket.listen(8).unwrap();
            let _client = TcpStream::connect(address).await.unwrap();
            let (accepted, _) = listener.accept().await.unwrap();
            rustix::net::sockopt::socket_send_buffer_size(&accepted).unwrap()
        };
        // Linux doubles the requested size to allow for its own bookkeeping.
        assert_eq!((buffer("65536").await, buffer("102400").await), (131_072, 204_800));
        assert_ne!(buffer("-1").await, 204_800);
    }
}
