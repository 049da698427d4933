//! A source that requires OAUTHBEARER, with a token endpoint on loopback.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::json;

use super::site::{Node, Site};
use crate::support::{peer::now_ms, ports::free_addresses, tokens::Issuer, wait::eventually};

const LIFETIME_SECONDS: i64 = 8;

/// Gives tokens to the client `ann` with the secret `right-canary` and the scope `read all`.
struct Endpoint {
    address: String,
    issued: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
}

impl Endpoint {
    fn start(issuer: Issuer) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let endpoint = Self { address, issued: Arc::default(), is_stopped: Arc::default() };
        let issued = Arc::clone(&endpoint.issued);
        let is_stopped = Arc::clone(&endpoint.is_stopped);
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| !is_stopped.load(Ordering::Relaxed)) {
                respond(&stream, &issuer, &issued);
            }
        });
        endpoint
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        // Wakes the listener's thread.
        drop(TcpStream::connect(&self.address));
    }
}

fn respond(mut stream: &TcpStream, issuer: &Issuer, issued: &AtomicU64) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<_> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let header = |name: &str| {
        head.iter()
            .filter_map(|line| line.split_once(": "))
            .find(|(known, _)| known.eq_ignore_ascii_case(name))
    };
    let mut form = vec![0; header("content-length")?.1.parse().ok()?];
    reader.read_exact(&mut form).ok()?;

    let is_known =
        header("authorization")?.1 == format!("Basic {}", BASE64_STANDARD.encode("ann:right-canary"));
    let form = String::from_utf8(form).ok()?.replace("%20", "+");
    let (status, body) = if is_known && form == "grant_type=client_credentials&scope=read+all" {
        issued.fetch_add(1, Ordering::Relaxed);
        let token = issuer.token(&json!({"sub": "ann", "exp": now_ms() / 1000 + LIFETIME_SECONDS}));
        (200, json!({"access_token": token, "expires_in": LIFETIME_SECONDS}).to_string())
    } else {
        (401, json!({"error": "invalid_client", "error_description": "not wrong-canary"}).to_string())
    };
    write!(stream, "HTTP/1.1 {status} -\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())
        .ok()
}

#[test]
#[ignore = ".ci/run long"]
fn tokens_are_shared_and_renewed_and_the_secret_stays_hidden() {
    let issuer = Issuer::new("only");
    let folder = tempfile::tempdir().expect("a directory");
    let [keys, properties] =
        ["keys", "client.properties"].map(|name| folder.path().join(name).display().to_string());
    fs::write(&keys, issuer.keys()).expect("the keys");
    let endpoint = Endpoint::start(issuer);
    let secured = free_addresses(1).remove(0);
    let settings = [
        &format!("sasl.oauthbearer.jwks.endpoint.url=file:{keys}"),
        "sasl.enabled.mechanisms=OAUTHBEARER",
        "connections.max.reauth.ms=4000",
        "http.listener.name=PLAINTEXT",
    ];
    let source = Node::start_with(None, &format!(",SASL_PLAINTEXT://{secured}"), &settings);
    let target = Node::start(&[]);
    source.ok("topic create t");

    let url = format!("sasl.oauthbearer.token.endpoint.url=http://{}/token", endpoint.address);
    let create = |login: &str, flag: &str| {
        let text = format!("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER\n{url}\n{login}");
        fs::write(&properties, text).expect("a file");
        target.run(&format!("mirror create m --from {secured} --source-config {properties}{flag}"))
    };
    let java = "sasl.login.callback.handler.class=org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginCallbackHandler\n\
        sasl.jaas.config=org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
        clientId='ann' clientSecret='right-canary' scope='read all' extension_logicalCluster='lkc-1';";
    let librdkafka = "sasl.oauthbearer.method=oidc\nsasl.oauthbearer.client.id=ann\n\
        sasl.oauthbearer.client.secret=right-canary\nsasl.oauthbearer.scope=read all";
    let rejected = create(&java.replace("right", "wrong"), "").stderr;
    assert!(rejected.contains("401 (invalid_client)") && !rejected.contains("canary"), "{rejected}");
    for created in [create(librdkafka, " --dry-run"), create(java, "")] {
        assert!(created.success && !created.stderr.contains("ignored"), "{}", created.stderr);
    }
    target.wait_for_copy(&source, "t", 1);
    assert!(Site::at(&secured).ok(&format!("topic list --command-config {properties}")).contains("\nt "));

    let began = Instant::now();
    let issued_before = endpoint.issued.load(Ordering::Relaxed);
    while began.elapsed() < Duration::from_secs(2 * LIFETIME_SECONDS as u64) {
        let offset = source.write("t", "a");
        eventually("the record is copied", || {
            let status = target.status();
            assert!(
                status["source_error"].is_null() && status["topics"][0]["problems"][0].is_null(),
                "{status}"
            );
            target.read("t").end > offset
        });
        thread::sleep(Duration::from_millis(100));
    }
    let issued = endpoint.issued.load(Ordering::Relaxed) - issued_before;
    assert!((2..=began.elapsed().as_secs() / 3).contains(&issued), "{issued} tokens");
    assert!(!source.broker.log().contains("has expired"));
    target.ok("mirror verify m");

    let status = target.status();
    assert_eq!(status["settings"]["sasl.oauthbearer.extensions"], "logicalCluster=lkc-1");
    assert!(!status.to_string().contains("canary") && !target.broker.log().contains("canary"));
    assert!(target.run(&format!("mirror set m {url}2")).stderr.contains("not sent to another address"));
    target.ok(&format!("mirror set m {url}2 sasl.oauthbearer.client.credentials.client.secret=right-canary"));
}
