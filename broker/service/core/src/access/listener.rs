//! The TLS and SASL settings of a listener, which all front ends share.

mod login;

use std::{
    future::poll_fn,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Poll,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::{
    Principal, StoredUser,
    sasl::{Expected, Mechanism, Next, Sasl},
    socket::{BufferedStream, Socket},
    tls,
    tls::{HANDSHAKE_TIME, Tls},
};
use arc_swap::ArcSwap;
use replication::metadata::access::Access;
use tokio::{
    net::TcpStream,
    runtime::Handle,
    time::{Instant, sleep_until, timeout},
};

pub use self::login::LoginMemory;
use super::audit;
use crate::{broker::Broker, caller::Caller, context::Context, error::ServiceError, tasks};

/// Performs TLS and SASL setup for a listener that is not PLAINTEXT.
pub struct Authenticator {
    pub tls: Option<Arc<Tls>>,
    /// Replaced when the settings change. A connection keeps the one with which it has authenticated.
    pub sasl: Option<ArcSwap<Sasl>>,
    pub threads: AuthenticationThreads,
}

/// The runtimes of the authentication threads, which take turns.
pub struct AuthenticationThreads {
    runtimes: Vec<Handle>,
    turn: AtomicUsize,
}

impl AuthenticationThreads {
    /// # Panics
    /// If there is no runtime.
    pub fn new(runtimes: Vec<Handle>) -> Self {
        assert!(!runtimes.is_empty(), "the authentication threads run if any listener is secured");
        Self { runtimes, turn: AtomicUsize::new(0) }
    }

    pub fn pick(&self) -> &Handle {
        &self.runtimes[self.turn.fetch_add(1, Ordering::Relaxed) % self.runtimes.len()]
    }
}

pub enum HandshakeError {
    Socket(std::io::Error),
    Rejected(String),
}

impl Authenticator {
    pub fn new(tls: Option<Arc<Tls>>, sasl: Option<Sasl>, threads: AuthenticationThreads) -> Self {
        Self { tls, sasl: sasl.map(ArcSwap::from_pointee), threads }
    }

    pub fn current_sasl(&self) -> Option<Arc<Sasl>> {
        self.sasl.as_ref().map(ArcSwap::load_full)
    }

    /// Performs the TLS handshake. On a listener without SASL, the client certificate determines the principal.
    pub async fn handshake(
        &self,
        tls: &Tls,
        protocols: &[&[u8]],
        broker: &Broker,
        stream: TcpStream,
        context: &mut Context,
    ) -> Result<Socket, HandshakeError> {
        let rejected = |reason: String| {
            audit::rejected(broker, context, "SSL", &reason);
            HandshakeError::Rejected(reason)
        };

        let (stream, received) = BufferedStream::counted(stream);
        let mut accept = Box::pin(tls.accept_for(protocols, stream));
        let mut memory = LoginMemory::default();
        // rustls buffers up to 64 KiB of an unfinished message.
        let charged = poll_fn(|task| {
            let polled = accept.as_mut().poll(task);
            let bytes = received.swap(0, Ordering::Relaxed);
            if polled.is_pending()
                && let Err(error) = memory.add(broker, context, bytes)
            {
                return Poll::Ready(Err(std::io::Error::new(std::io::ErrorKind::InvalidData, error.reason)));
            }
            polled
        });

        let accepted = timeout(HANDSHAKE_TIME, charged).await;
        let stream = match accepted {
            Ok(Ok(stream)) => stream,
            // Not an authentication failure: load balancer health checks connect and immediately disconnect.
            Ok(Err(error)) if error.kind() != std::io::ErrorKind::InvalidData => {
                return Err(HandshakeError::Socket(error));
            }
            Ok(Err(error)) => return Err(rejected(tls::reason(&error))),
            Err(_) => return Err(rejected(format!("it took longer than {} s", HANDSHAKE_TIME.as_secs()))),
        };

        if let (None, Some([certificate, ..])) = (&self.sasl, stream.get_ref().1.peer_certificates()) {
            let rules = &broker.config().listeners[context.listener].security.principals;
            context.principal = Principal::user(&rules.user(certificate).map_err(rejected)?);
            audit::authenticated(broker, context, "SSL");
        }
        Ok(Socket::Tls(Box::new(stream)))
    }

    /// Verifies a SASL PLAIN or OAUTHBEARER message for a protocol other than Kafka's, and sets the caller's user. Returns
    /// when the credentials expire. A failure is written to the audit log, and returned after the configured delay.
    pub async fn authenticate(
        self: &Arc<Self>,
        Caller { broker, context }: &mut Caller,
        mechanism: Mechanism,
        message: Vec<u8>,
    ) -> Result<Option<i64>, ServiceError> {
        let sasl = self.current_sasl().ok_or(ErrorCode::UnsupportedSaslMechanism)?;
        let settings = &sasl.settings;
        let mut memory = LoginMemory::default();
        memory.add(broker, context, message.len())?;

        let credentials = Credentials::of(broker);
        let arrived = Instant::now();
        let step = {
            let sasl = Arc::clone(&sasl);
            let credentials = credentials.clone();
            let address = context.peer.ip();
            async move { credentials.step(&sasl, address, Expected::First(mechanism), &message).await }
        };
        let outcome = tasks::run_on(&replication::Worker::on(self.threads.pick()), step).await;

        match outcome.ok_or(ErrorCode::BrokerNotAvailable)? {
            // Users defined in `sasl.jaas.config` are accepted only if PLAIN is enabled.
            Ok((_, Next::Done(known))) if known.is_stored || settings.mechanisms.contains(&mechanism) => {
                context.principal = Principal::user(&known.user);
                context.groups = known.groups;
                context.stored_user = if known.is_stored { credentials.user(&known.user) } else { None };
                Ok(known.expires_ms)
            }
            failed => {
                let reason = failed.err().unwrap_or_else(|| "PLAIN is not enabled".to_owned());
                audit::rejected(broker, context, mechanism.name(), &reason);
                sleep_until(arrived + settings.failure_delay).await;

                // Unlike the reason for a password, that for a token does not tell whether a user exists.
                let shown = if mechanism == Mechanism::OauthBearer {
                    reason
                } else {
                    "invalid credentials".to_owned()
                };
                Err(ServiceError::new(ErrorCode::SaslAuthenticationFailed, shown))
            }
        }
    }
}

/// An opaque snapshot of the stored credentials. The Kafka and HTTP front ends can use it to authenticate clients, but
/// cannot read the credentials.
#[derive(Clone)]
pub struct Credentials(Arc<Access>);

impl Credentials {
    pub fn of(broker: &Broker) -> Self {
        Self(Arc::clone(&broker.node.metadata().access))
    }

    /// Processes one client SASL message against these credentials. See [`Sasl::step`].
    pub async fn step(
        &self,
        sasl: &Sasl,
        address: IpAddr,
        expected: Expected,
        message: &[u8],
    ) -> Result<(String, Next), String> {
        sasl.step(&self.0, address, expected, message).await
    }

    pub fn user(&self, name: &Arc<str>) -> Option<StoredUser> {
        StoredUser::find(&self.0, name)
    }
}
