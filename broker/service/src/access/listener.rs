//! The TLS and SASL settings of a listener, which all front ends share.

use std::sync::Arc;

use alluvium_security::{
    Principal,
    sasl::Sasl,
    socket::Socket,
    tls,
    tls::{HANDSHAKE_TIME, Tls},
};
use tokio::{net::TcpStream, runtime::Handle, time::timeout};

use crate::{
    access::audit,
    broker::{Broker, Context},
};

/// The entrance of a listener that is not PLAINTEXT.
pub struct Entrance {
    pub tls: Option<Arc<Tls>>,
    pub sasl: Option<Sasl>,
    /// The runtime of the thread "sign-in".
    pub runtime: Handle,
}

pub enum HandshakeError {
    Socket(std::io::Error),
    Rejected(String),
}

impl Entrance {
    /// Begins TLS. Without SASL, the client's certificate says who it is.
    pub async fn handshake(
        &self,
        tls: &Tls,
        broker: &Broker,
        stream: TcpStream,
        context: &mut Context,
    ) -> Result<Socket, HandshakeError> {
        let refused = |reason: String| {
            audit::refused(broker, context, "SSL", &reason);
            HandshakeError::Rejected(reason)
        };
        let stream = tokio::io::BufReader::with_capacity(32 << 10, stream);
        let stream = match timeout(HANDSHAKE_TIME, tls.accept(stream)).await {
            Ok(Ok(stream)) => stream,
            // Load balancers connect and leave, to see whether the port is open.
            Ok(Err(error)) if error.kind() != std::io::ErrorKind::InvalidData => {
                return Err(HandshakeError::Socket(error));
            }
            Ok(Err(error)) => return Err(refused(tls::reason(&error))),
            Err(_) => return Err(refused(format!("it took longer than {} s", HANDSHAKE_TIME.as_secs()))),
        };
        if let (None, Some([certificate, ..])) = (&self.sasl, stream.get_ref().1.peer_certificates()) {
            let rules = &broker.config.listeners[context.listener].security.principals;
            context.principal = Principal::user(&rules.user(certificate).map_err(refused)?);
            audit::signed_in(broker, context, "SSL");
        }
        Ok(Socket::Tls(Box::new(stream)))
    }
}
