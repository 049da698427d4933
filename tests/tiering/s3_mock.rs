//! An HTTP server on loopback that stands in for S3, or for a source of credentials.

use std::{
    collections::BTreeMap,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{Arc, Mutex, MutexGuard, Weak},
    thread,
};

#[derive(Clone, Debug)]
pub(super) struct Received {
    pub(super) method: String,
    pub(super) path: String,
    pub(super) headers: BTreeMap<String, String>,
}

/// Returns the response, which is empty for a request that hangs. `None` leaves the request to a correct store.
type Fault = Box<dyn FnMut(&mut Received) -> Option<String> + Send>;

#[derive(Default)]
pub(super) struct State {
    pub(super) received: Vec<Received>,
    /// An object's contents are also its ETag.
    pub(super) objects: BTreeMap<String, String>,
    pub(super) accepted_connections: usize,
    pub(super) closed_connections: usize,
    fault: Option<Fault>,
}

pub(super) struct Mock {
    pub(super) url: String,
    state: Arc<Mutex<State>>,
}

impl Mock {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let this = Self {
            url: format!("http://{}", listener.local_addr().expect("its address")),
            state: Arc::default(),
        };
        let state = Arc::downgrade(&this.state);
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| state.strong_count() > 0) {
                let state = state.clone();
                thread::spawn(move || serve(&stream, &state));
            }
        });
        this
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the mock's state")
    }

    pub(super) fn set_fault(&self, fault: impl FnMut(&mut Received) -> Option<String> + Send + 'static) {
        self.state().fault = Some(Box::new(fault));
    }
}

/// Ends the listener's thread.
impl Drop for Mock {
    fn drop(&mut self) {
        self.state = Arc::default();
        drop(TcpStream::connect(self.url.trim_start_matches("http://")));
    }
}

pub(super) fn response(status: u16, body: &str) -> String {
    tagged(status, "none", body)
}

/// Repeats a secret of the request, as S3 does.
pub(super) fn error(status: u16, code: &str) -> String {
    response(
        status,
        &format!("<Error><Code>{code}</Code><Message>Sorry.</Message><Token-0>dummytoken</Token-0></Error>"),
    )
}

fn tagged(status: u16, tag: &str, body: &str) -> String {
    format!("HTTP/1.1 {status} Mock\r\nETag: {tag}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn serve(mut stream: &TcpStream, state: &Weak<Mutex<State>>) -> Option<()> {
    state.upgrade()?.lock().ok()?.accepted_connections += 1;
    let mut reader = BufReader::new(stream);
    while let Some((request, body)) = receive(&mut reader) {
        let response = state.upgrade()?.lock().ok()?.respond(request, body);
        drop(stream.write_all(response.as_bytes()));
    }
    state.upgrade()?.lock().ok()?.closed_connections += 1;
    Some(())
}

fn receive(reader: &mut BufReader<&TcpStream>) -> Option<(Received, String)> {
    let lines = Vec::from_iter(reader.lines().map_while(Result::ok).take_while(|it| !it.is_empty()));
    let mut words = lines.first()?.split(' ').map(str::to_owned);
    let headers = lines.iter().filter_map(|it| it.split_once(": "));
    let headers = BTreeMap::from_iter(headers.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let length = headers.get("content-length").map_or(Ok(0), |it| it.parse()).ok()?;
    let body = std::io::read_to_string(reader.take(length)).ok()?;
    Some((Received { method: words.next()?, path: words.next()?, headers }, body))
}

impl State {
    fn respond(&mut self, mut request: Received, body: String) -> String {
        self.received.push(request.clone());
        if let Some(response) = self.fault.as_mut().and_then(|fault| fault(&mut request)) {
            return response;
        }
        let Received { method, path, headers } = request;
        match (method.as_str(), self.objects.get(&path)) {
            ("GET", _) if path.contains("list-type") => response(200, "<ListBucketResult/>"),
            ("GET", Some(object)) => tagged(200, object, object),
            (_, None) if method == "GET" || headers.contains_key("if-match") => error(404, "NoSuchKey"),
            ("PUT", Some(object))
                if headers.contains_key("if-none-match")
                    || headers.get("if-match").is_some_and(|it| it != object) =>
            {
                error(412, "PreconditionFailed")
            }
            ("PUT", _) => tagged(200, self.objects.entry(path).insert_entry(body).get(), ""),
            _ => {
                self.objects.remove(&path);
                response(204, "")
            }
        }
    }
}
