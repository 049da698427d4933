//! Sets up TLS and SASL for all of a server's ports.

use std::{
    net::SocketAddr,
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_config::{Config, ConfigError, Listener, Origin, Security};
use alluvium_security::{
    sasl::Sasl,
    tls::{Audience, Tls, TlsSettings},
};
use alluvium_service::{
    access::listener::{AuthenticationThreads, Authenticator},
    broker::Broker,
    metrics::Metrics,
    startup::{peer_encryption, report_listener_error},
};
use log_store::{
    data_directory::{ISSUER_KEYS, META},
    disk::close_to_others,
};
use replication::PeerEncryption;
use tokio::{net::TcpSocket, runtime::Handle};

use super::RuntimeThread;

const SETTINGS_INTERVAL: Duration = Duration::from_millis(250);

/// The TLS and SASL state of each port; `None` for an unsecured port.
pub(super) struct PortSecurity {
    pub(super) admin: Option<Arc<Tls>>,
    pub(super) peers: Option<Arc<dyn PeerEncryption>>,
    /// One for each listener.
    pub(super) authenticators: Vec<Option<Arc<Authenticator>>>,
    /// The certificates of all ports.
    pub(super) certificates: Vec<Arc<Tls>>,
}

impl PortSecurity {
    /// Loads certificates and keys. The admin thread reloads them when they change.
    pub(super) fn start(
        config: &Config,
        metrics: &Metrics,
        admin: &RuntimeThread,
        auth_threads: &[RuntimeThread],
    ) -> Result<Self, String> {
        let mut certificates = Vec::new();
        let mut tls = |port: &str, settings: &Option<TlsSettings>, audience: Audience| -> Result<_, String> {
            let Some(settings) = settings else { return Ok(None) };
            let expiry = metrics.certificate_expiry.with_label_values(&[port]);
            let tls = Tls::start(settings, audience, expiry, &admin.runtime)?;
            certificates.push(Arc::clone(&tls));
            Ok(Some(tls))
        };
        let authenticators =
            config.listeners.iter().map(|Listener { name, security, advertised_host, .. }| {
                if security.is_open() {
                    return Ok(None);
                }
                let keys = config.data_dir.join(ISSUER_KEYS);
                let sasl =
                    security.sasl.clone().map(|sasl| Sasl::start(sasl, &keys, &admin.runtime)).transpose()?;
                let threads = AuthenticationThreads::new(
                    auth_threads.iter().map(|thread| thread.runtime.clone()).collect(),
                );
                // With `secure`, the default listener keeps its name.
                let port = if name == "PLAINTEXT" { "clients" } else { name };
                let audience = Audience { host: Some(advertised_host.clone()), is_peers: false };
                Ok(Some(Arc::new(Authenticator::new(tls(port, &security.tls, audience)?, sasl, threads))))
            });
        let authenticators = authenticators.collect::<Result<_, String>>()?;

        let Security { peer_tls, is_peer_tls_required, admin_tls, .. } = &config.security;
        let peers = tls("peers", peer_tls, config.peer_audience())?;
        let admin = tls("admin", admin_tls, Audience::default())?;
        let peers = peers.map(|tls| peer_encryption(tls, *is_peer_tls_required));
        Ok(Self { admin, peers, authenticators, certificates })
    }
}

/// Gives the listeners the TLS and SASL settings of `config`. There is one entry of `authenticators` for each.
pub(super) fn configure_listeners(
    config: &Config,
    authenticators: &[Option<Arc<Authenticator>>],
    runtime: &Handle,
) -> Result<(), String> {
    let mut result = Ok(());
    for (listener, authenticator) in config.listeners.iter().zip(authenticators) {
        let Some(authenticator) = authenticator else { continue };
        if let Some((tls, settings)) = authenticator.tls.as_ref().zip(listener.security.tls.as_ref()) {
            result = result.and(tls.configure(settings));
        }
        if let Some((sasl, settings)) = authenticator.sasl.as_ref().zip(listener.security.sasl.as_ref())
            && sasl.load().settings != *settings
        {
            let started = Sasl::start(settings.clone(), &config.data_dir.join(ISSUER_KEYS), runtime);
            result = result.and(started.map(|started| sasl.store(Arc::new(started))));
        }
    }
    result
}

/// Calls [`configure_listeners`] until the broker is dropped.
pub(super) async fn follow_settings(broker: Weak<Broker>, authenticators: Vec<Option<Arc<Authenticator>>>) {
    while let Some(broker) = broker.upgrade() {
        let result = configure_listeners(&broker.config(), &authenticators, &Handle::current());
        report_listener_error(&broker, result.err());
        drop(broker);
        tokio::time::sleep(SETTINGS_INTERVAL).await;
    }
}

/// Fails if the data directory is empty although `log.dir.allow.empty` is false.
pub(super) fn check_data_exists(config: &Config) -> Result<(), ConfigError> {
    let allows_empty = config.values["log.dir.allow.empty"].0.eq_ignore_ascii_case("true");
    if allows_empty || config.data_dir.join(META).exists() {
        return Ok(());
    }

    Err(ConfigError::Contradiction(format!(
        "{} has no data, and log.dir.allow.empty is false: mount its volume, or for a new or replaced disk start once \
         with --set log.dir.allow.empty=true",
        config.data_dir.display()
    )))
}

/// ACLs do not apply to the files, which hold records and secrets.
pub(super) fn close_directories_to_others(config: &Config) {
    for dir in [Some(&config.data_dir), config.wal_dir.as_ref()].into_iter().flatten() {
        // The root of a mounted volume often belongs to another user. New files are closed to others anyway.
        if let Err(error) = close_to_others(dir) {
            tracing::info!(%error, "other users of this machine can list {0}: run chmod o= {0}", dir.display());
        }
    }
}

/// Warns about unsecured ports. Returns whether the listeners are local-only or network-facing, as text for the `ready`
/// log line.
pub(super) fn warn_about_open_ports(config: &Config, sockets: &[(TcpSocket, SocketAddr)]) -> &'static str {
    let mut outside =
        config.listeners.iter().zip(sockets).filter(|(_, (_, bound))| !bound.ip().is_loopback()).peekable();
    let open_to = if outside.peek().is_none() { "only clients on this machine" } else { "the network" };
    for (listener, _) in outside.filter(|(listener, _)| listener.security.is_open()) {
        tracing::warn!(
            "the listener {} has no TLS and no authentication: keep it on a private network",
            listener.name
        );
    }
    for gap in config.security_gaps() {
        tracing::warn!("{gap}");
    }

    let is_http_unset = config.values["http.listen"].1 == Origin::Default;
    if is_http_unset && !config.serves_http_by_default() {
        tracing::info!(
            "the HTTP port, which serves the console, is closed because this broker has TLS, SASL or ACLs. Set \
             http.listen to open it; the alluvium commands work without it"
        );
    }
    open_to
}
