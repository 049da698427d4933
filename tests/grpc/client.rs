//! A blocking gRPC client whose messages are JSON. It knows the API only from the `.proto` files.

use std::{sync::LazyLock, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use h2::{
    RecvStream, SendStream,
    client::{ResponseFuture, SendRequest},
};
use http::HeaderMap;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    runtime::{Builder, Handle},
};

/// The status code and message of a failed call. 14 (UNAVAILABLE) also stands for a lost connection.
pub(crate) type Outcome<T> = Result<T, (u8, String)>;

static FILES: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let mut compiler =
        protox::Compiler::new([concat!(env!("CARGO_MANIFEST_DIR"), "/grpc/proto")]).expect("the directory");
    compiler.open_files(["alluvium/v1.proto", "grpc/health.proto"]).expect("valid files").descriptor_pool()
});

pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Handle> = LazyLock::new(|| {
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let handle = runtime.handle().clone();
        std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
        handle
    });
    RUNTIME.block_on(async {
        tokio::time::timeout(Duration::from_secs(90), work).await.expect("a response in time")
    })
}

fn lost(error: impl ToString) -> (u8, String) {
    (14, error.to_string())
}

#[derive(Clone)]
pub(crate) struct Client {
    connection: SendRequest<Bytes>,
    pub(crate) metadata: Vec<(&'static str, String)>,
}

pub(crate) struct Call {
    method: MethodDescriptor,
    requests: SendStream<Bytes>,
    head: Option<ResponseFuture>,
    responses: Option<RecvStream>,
    buffer: BytesMut,
}

impl Client {
    pub(crate) fn try_open(url: &str) -> Outcome<Self> {
        let stream = block_on(TcpStream::connect(url.trim_start_matches("http://"))).map_err(lost)?;
        stream.set_nodelay(true).map_err(lost)?;
        Self::on(stream)
    }

    pub(crate) fn open(url: &str) -> Self {
        Self::try_open(url).expect("a connection")
    }

    pub(crate) fn on(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Outcome<Self> {
        block_on(async {
            let (connection, frames) = h2::client::handshake(stream).await.map_err(lost)?;
            tokio::spawn(frames);
            Ok(Self { connection, metadata: Vec::new() })
        })
    }

    /// `name` is `SERVICE/METHOD`, without the package.
    pub(crate) fn start(&self, name: &str) -> Outcome<Call> {
        let mut methods = FILES.services().flat_map(|it| Vec::from_iter(it.methods()));
        let method = methods
            .find(|it| format!("{}/{}", it.parent_service().name(), it.name()) == name)
            .expect("a method");
        let request = http::Request::post(format!(
            "http://broker/{}/{}",
            method.parent_service().full_name(),
            method.name()
        ));
        let request = self
            .metadata
            .iter()
            .fold(request.header("content-type", "application/grpc"), |request, (name, value)| {
                request.header(*name, value)
            });
        let mut connection = block_on(self.connection.clone().ready()).map_err(lost)?;
        let (head, requests) =
            connection.send_request(request.body(()).expect("a request"), false).map_err(lost)?;
        Ok(Call { method, requests, head: Some(head), responses: None, buffer: BytesMut::new() })
    }

    /// Sends the only request of a call.
    pub(crate) fn stream(&self, name: &str, request: Value) -> Outcome<Call> {
        let mut call = self.start(name)?;
        call.send(request);
        call.finish();
        Ok(call)
    }

    /// All responses to one request.
    pub(crate) fn all(&self, name: &str, request: Value) -> Outcome<Vec<Value>> {
        let mut call = self.stream(name, request)?;
        std::iter::from_fn(|| call.next().transpose()).collect()
    }

    pub(crate) fn call(&self, name: &str, request: Value) -> Outcome<Value> {
        self.all(name, request).map(|mut it| it.pop().expect("a response"))
    }
}

impl Call {
    /// An error shows in the next response.
    pub(crate) fn send_raw(&mut self, bytes: Vec<u8>) {
        let _ = self.requests.send_data(bytes.into(), false);
    }

    pub(crate) fn send(&mut self, request: Value) {
        let message = DynamicMessage::deserialize(self.method.input(), request)
            .expect("a valid request")
            .encode_to_vec();
        self.send_raw(framed(&message));
    }

    pub(crate) fn finish(&mut self) {
        let _ = self.requests.send_data(Bytes::new(), true);
    }

    /// `None` after the last response of a successful call.
    pub(crate) fn next(&mut self) -> Outcome<Option<Value>> {
        block_on(async {
            if let Some(head) = self.head.take() {
                let (head, body) = head.await.map_err(lost)?.into_parts();
                if head.headers.contains_key("grpc-status") {
                    return status(&head.headers);
                }
                self.responses = Some(body);
            }
            let responses = self.responses.as_mut().expect("an open call");
            while self.buffer.len() < 5 || self.buffer.len() < 5 + (&self.buffer[1..]).get_u32() as usize {
                let Some(piece) = responses.data().await.transpose().map_err(lost)? else {
                    return status(&responses.trailers().await.map_err(lost)?.expect("trailers"));
                };
                let _ = responses.flow_control().release_capacity(piece.len());
                self.buffer.extend_from_slice(&piece);
            }
            let length = (&self.buffer.split_to(5)[1..]).get_u32() as usize;
            let message = DynamicMessage::decode(self.method.output(), self.buffer.split_to(length))
                .expect("a valid response");
            let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
            Ok(Some(message.serialize_with_options(serde_json::value::Serializer, &options).expect("JSON")))
        })
    }

    /// Skips responses until one has `field`, and returns that.
    #[track_caller]
    pub(crate) fn until(&mut self, field: &str) -> Value {
        loop {
            if let Some(found) = self.next().expect("no error").expect("an open stream").get(field) {
                return found.clone();
            }
        }
    }
}

pub(crate) fn framed(message: &[u8]) -> Vec<u8> {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat()
}

fn status(trailers: &HeaderMap) -> Outcome<Option<Value>> {
    let text = |name| trailers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
    match text("grpc-status").parse().expect("a status") {
        0 => Ok(None),
        code => Err((code, text("grpc-message").to_owned())),
    }
}
