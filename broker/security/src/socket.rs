//! A client's socket, in plain text or in TLS.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWriteExt, BufReader, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::server::TlsStream;

/// A client's socket.
pub enum Socket {
    /// Bytes go as they are.
    Plain(TcpStream),
    /// Bytes are sealed. Without the buffer, rustls would ask the system for 4 KiB at a time.
    Tls(Box<TlsStream<BufReader<TcpStream>>>),
}

impl Socket {
    /// Sends all these bytes.
    ///
    /// # Errors
    /// Those of the socket.
    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.write_all(bytes).await,
            Self::Tls(stream) => {
                stream.write_all(bytes).await?;
                stream.flush().await
            }
        }
    }

    /// Tells a client in TLS that nothing follows, so that it can tell the end from a cut.
    pub async fn end(self) {
        if let Self::Tls(mut stream) = self {
            // the client may be gone already
            _ = stream.shutdown().await;
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            // Many clients close without saying so in TLS. Frames have lengths, so a cut cannot pass for a request.
            Self::Tls(stream) => Pin::new(stream).poll_read(context, buffer).map(|read| match read {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
                read => read,
            }),
        }
    }
}

/// A duplicate of `given`, or else a new listener on `address`.
pub fn listen(given: Option<&std::net::TcpListener>, address: &str) -> io::Result<std::net::TcpListener> {
    given.map_or_else(|| std::net::TcpListener::bind(address), std::net::TcpListener::try_clone)
}
