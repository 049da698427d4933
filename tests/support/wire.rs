//! A blocking test connection that uses the broker's own codec. It can send any API version, and malformed frames.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpStream},
    time::Duration,
};

use alluvium::protocol::{Request, Str, decode_response, encode_request};
use bytes::Bytes;

/// The test fails if a response takes longer than this.
const LIMIT: Duration = Duration::from_secs(30);

pub(crate) struct Wire {
    pub(crate) stream: TcpStream,
    correlation: i32,
    client_id: Str,
}

impl Wire {
    pub(crate) fn open(bootstrap: &str) -> Self {
        Self::open_as(bootstrap, "alluvium-tests")
    }

    /// A connection whose requests carry this client id.
    pub(crate) fn open_as(bootstrap: &str, client_id: &str) -> Self {
        Self::over(TcpStream::connect(bootstrap).expect("connecting"), client_id)
    }

    /// Opens a connection, or returns `None` if the broker is down.
    pub(crate) fn try_open(bootstrap: &str) -> Option<Self> {
        TcpStream::connect(bootstrap).ok().map(|stream| Self::over(stream, "alluvium-tests"))
    }

    fn over(stream: TcpStream, client_id: &str) -> Self {
        stream.set_nodelay(true).expect("nodelay");
        stream.set_read_timeout(Some(LIMIT)).expect("a read timeout");
        Self { stream, correlation: 0, client_id: Str::from(client_id) }
    }

    /// Sends a request and returns its correlation id.
    pub(crate) fn send<R: Request>(&mut self, request: &R, version: i16) -> i32 {
        self.correlation += 1;
        let frame = encode_request(request, version, self.correlation, &self.client_id);
        self.stream.write_all(&frame).expect("sending");
        self.correlation
    }

    /// Reads the next response, to a request of type `R` with this correlation id.
    pub(crate) fn receive<R: Request>(&mut self, version: i16, correlation: i32) -> R::Response {
        let frame = self.frame().expect("a response, not a closed connection");
        let (echoed, response) = decode_response::<R>(frame, version).expect("a well-formed response");
        assert_eq!(echoed, correlation, "correlation id");
        response
    }

    /// Sends a request and reads its response.
    pub(crate) fn call<R: Request>(&mut self, request: &R, version: i16) -> R::Response {
        let correlation = self.send(request, version);
        self.receive::<R>(version, correlation)
    }

    /// Like `call`, but returns `None` if the broker closes the connection.
    pub(crate) fn try_call<R: Request>(&mut self, request: &R, version: i16) -> Option<R::Response> {
        self.correlation += 1;
        self.stream.write_all(&encode_request(request, version, self.correlation, &self.client_id)).ok()?;
        Some(decode_response::<R>(self.frame()?, version).expect("a well-formed response").1)
    }

    /// Whether a response or EOF can be read without blocking.
    pub(crate) fn is_readable(&self) -> bool {
        self.stream.set_nonblocking(true).expect("non-blocking mode");
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_nonblocking(false).expect("blocking mode");
        peeked.is_ok()
    }

    /// Sends raw bytes, ignoring errors because the broker may have closed the connection.
    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        drop(self.stream.write_all(bytes));
    }

    /// Sends `body` with a length prefix.
    pub(crate) fn raw_frame(&mut self, body: &[u8]) {
        let length = i32::try_from(body.len()).expect("a short frame");
        self.raw(&[&length.to_be_bytes(), body].concat());
    }

    /// The next frame without its length; `None` once the broker closed the connection.
    pub(crate) fn frame(&mut self) -> Option<Bytes> {
        let mut length = [0; 4];
        self.fill(&mut length)?;
        let mut frame = vec![0; u32::from_be_bytes(length) as usize];
        self.fill(&mut frame)?;
        Some(frame.into())
    }

    fn fill(&mut self, into: &mut [u8]) -> Option<()> {
        match self.stream.read_exact(into) {
            Ok(()) => Some(()),
            Err(error) => {
                let silent =
                    matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut);
                assert!(!silent, "neither a response nor a closed connection within {LIMIT:?}");
                None
            }
        }
    }

    /// Asserts that the broker closes the connection without another response.
    pub(crate) fn assert_closed(&mut self) {
        if let Some(frame) = self.frame() {
            panic!("a response of {} bytes where the connection should be closed", frame.len());
        }
    }

    /// Shuts down the write side of the connection.
    pub(crate) fn finish(&mut self) {
        drop(self.stream.shutdown(Shutdown::Write));
    }
}
