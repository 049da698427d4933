//! Sets up TLS and SASL for all of a server's ports.

use std::{net::SocketAddr, sync::Arc};

use alluvium_config::{Config, ConfigError, Listener, Origin, Security};
use alluvium_security::{
    sasl::Sasl,
    tls::{Tls, TlsSettings},
};
use alluvium_service::{
    access::listener::{AuthenticationThreads, Authenticator},
    metrics::Metrics,
    startup::peer_encryption,
};
use log_store::{data_directory::META, disk::close_to_others};
use replication::PeerEncryption;
use tokio::net::TcpSocket;

use super::RuntimeThread;

/// The TLS and SASL state of each port; `None` for an unsecured port.
pub(super) struct PortSecurity {
    pub(super) admin: Option<Arc<Tls>>,
    pub(super) peers: Option<Arc<dyn PeerEncryption>>,
    /// One for each listener.
    pub(super) authenticators: Vec<Option<Arc<Authenticator>>>,
}

impl PortSecurity {
    /// Loads certificates and keys. The admin thread reloads them when they change.
    pub(super) fn start(
        config: &Config,
        metrics: &Metrics,
        admin: &RuntimeThread,
        auth_threads: &[RuntimeThread],
    ) -> Result<Self, String> {
        let tls = |port: &str, settings: &Option<TlsSettings>| {
            let start = |settings| {
                Tls::start(settings, metrics.certificate_expiry.with_label_values(&[port]), &admin.runtime)
            };
            settings.clone().map(start).transpose()
        };
        let authenticators = config.listeners.iter().map(|Listener { name, security, .. }| {
            if security.is_open() {
                return Ok(None);
            }
            let keys = config.data_dir.join(log_store::data_directory::ISSUER_KEYS);
            let sasl =
                security.sasl.clone().map(|sasl| Sasl::start(sasl, &keys, &admin.runtime)).transpose()?;
            let threads = AuthenticationThreads::new(
                auth_threads.iter().map(|thread| thread.runtime.clone()).collect(),
            );
            Ok(Some(Arc::new(Authenticator { tls: tls(name, &security.tls)?, sasl, threads })))
        });
        let Security { peer_tls, is_peer_tls_required, admin_tls, .. } = &config.security;
        Ok(Self {
            authenticators: authenticators.collect::<Result<_, String>>()?,
            peers: tls("peers", peer_tls)?.map(|tls| peer_encryption(tls, *is_peer_tls_required)),
            admin: tls("admin", admin_tls)?,
        })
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
