//! Protocol tests for SASL.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpListener,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use alluvium::api::APIS;
use rustls::{
    ServerConfig, ServerConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use serde_json::json;

use super::{
    Endpoints, PASSWORD, fails,
    requests::{authenticate, handshake, metadata, sasl_authenticate_with},
    run_ok, start,
    tls::certificates,
};
use crate::support::{broker::Broker, tokens::Issuer, wait::eventually, wire::Wire};

fn is_served(wire: &mut Wire) -> bool {
    wire.try_call(&make!(metadata::MetadataRequest {}), 12).is_some()
}

/// Checks which requests are accepted before, during and after authentication.
pub(crate) fn check_order(endpoints: &Endpoints) {
    let open = || Wire::open(&endpoints.secured);
    let message = format!("\0u0\0{PASSWORD}");
    for version in 0..=2 {
        let mut wire = open();
        assert_eq!(wire.call(&make!(api_versions::ApiVersionsRequest {}), 2).error_code, 0);
        assert_eq!(
            (
                handshake(&mut wire, "PLAIN", 1),
                sasl_authenticate_with(&mut wire, &message, version).error_code
            ),
            (0, 0)
        );
        assert_eq!(
            (
                handshake(&mut wire, "PLAIN", 1),
                sasl_authenticate_with(&mut wire, &message, version).error_code
            ),
            (34, 34)
        );
        assert!(is_served(&mut wire));
    }
    let (mut wire, versions) = (open(), make!(api_versions::ApiVersionsRequest {}));
    // This request has no client software name, so it fails with INVALID_REQUEST as ApiVersions v3 and succeeds as v2.
    assert_eq!([3, 3, 3, 2].map(|version| wire.call(&versions, version).error_code), [42, 42, 42, 0]);
    assert!(wire.try_call(&versions, 2).is_none());
    let mut bare = open();
    assert_eq!(handshake(&mut bare, "PLAIN", 0), 0);
    bare.raw_frame(message.as_bytes());
    assert!(bare.frame().expect("a response").is_empty() && is_served(&mut bare));

    assert!(!is_served(&mut open()));
    let mut wire = open();
    assert_eq!(handshake(&mut wire, "GSSAPI", 1), 33);
    wire.assert_closed();
    let mut wire = open();
    handshake(&mut wire, "PLAIN", 1);
    assert_eq!(wire.call(&metadata("t"), 12).topics[0].error_code, 34);
    wire.assert_closed();
    for wrong in ["\0u0\0wrong", "\0nobody\0wrong", &format!("u0\0u1\0{PASSWORD}"), "\0u0\0", "x"] {
        let mut wire = open();
        handshake(&mut wire, "PLAIN", 1);
        assert_eq!(sasl_authenticate_with(&mut wire, wrong, 2).error_code, 58, "{wrong:?}");
        wire.assert_closed();
    }
}

#[test]
fn nothing_is_served_before_authentication() {
    let (broker, endpoints) = start(&[]);
    let mut silent = Wire::open(&endpoints.secured);
    check_order(&endpoints);
    for api in APIS.iter().filter(|api| !["ApiVersions", "SaslHandshake"].contains(&api.name)) {
        let mut wire = Wire::open(&endpoints.secured);
        wire.raw_frame(&[&api.key.to_be_bytes()[..], &api.served_from.to_be_bytes(), &[0; 64]].concat());
        wire.assert_closed();
    }
    silent.assert_closed();
    let mut large = Wire::open(&endpoints.secured);
    large.raw(&524_289_u32.to_be_bytes());
    large.assert_closed();
    let metrics = || crate::support::broker::http_get(&broker.admin, "/metrics");
    eventually("the frame is rejected for its length", || metrics().contains("{reason=\"frame_length\"} 1"));
}

/// A wrong password and an unknown user get the same delayed response. A password change applies immediately but keeps
/// existing connections. Deleting the user closes them.
#[test]
fn password_changes_and_user_deletion() {
    let (broker, endpoints) = start(&[]);
    run_ok(&endpoints.open, "user create ann");
    let mut ann = endpoints.connect_as("ann");
    assert!(super::run(&endpoints.open, "user create ann --replace", "\u{feff}new\r\n").success);
    let [wrong, unknown] = ["ann", "nobody"].map(|user| {
        let begun = Instant::now();
        let response = authenticate(&mut Wire::open(&endpoints.secured), user, PASSWORD);
        assert!(begun.elapsed() >= Duration::from_millis(100));
        response
    });
    assert_eq!((wrong.error_code, wrong), (58, unknown));
    broker.wait_for_log("wrong password of 'ann'");
    assert_eq!(authenticate(&mut Wire::open(&endpoints.secured), "ann", "new").error_code, 0);
    assert!(is_served(&mut ann));
    run_ok(&endpoints.open, "user delete ann --yes");
    run_ok(&endpoints.open, "user create ann");
    assert!(!is_served(&mut ann), "the recreated user is a different user");
    assert_eq!(authenticate(&mut Wire::open(&endpoints.secured), "ann", "new").error_code, 58);
}

#[test]
fn a_session_is_renewed_or_ends() {
    let (_broker, endpoints) =
        start(&["connections.max.reauth.ms=4000", "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256"]);
    let [mut expired, mut renewed, mut other_user, mut other_mechanism] =
        ["u1"; 4].map(|user| endpoints.connect_as(user));
    thread::sleep(Duration::from_millis(4100));
    assert!(!is_served(&mut expired));

    let renewal = Instant::now();
    assert_eq!(authenticate(&mut renewed, "u1", PASSWORD).session_lifetime_ms, 4000);
    // On a slow machine, the new session may have ended as well.
    assert!(is_served(&mut renewed) || renewal.elapsed() >= Duration::from_secs(4));

    assert_eq!(authenticate(&mut other_user, "u0", PASSWORD).error_code, 58);
    handshake(&mut other_mechanism, "SCRAM-SHA-256", 1);
    other_mechanism.assert_closed();
}

#[test]
fn a_session_ends_with_its_token() {
    let (issuer, keys) = (Issuer::new("only"), tempfile::NamedTempFile::new().expect("a file"));
    std::fs::write(&keys, issuer.keys()).expect("the keys");
    let url = format!("sasl.oauthbearer.jwks.endpoint.url=file:{}", keys.path().display());
    // With this skew, a token that expires before a slow test presents it is still accepted, for a session of 1 ms.
    let skew = "sasl.oauthbearer.clock.skew.seconds=600";
    let (_broker, endpoints) = start(&["sasl.enabled.mechanisms=OAUTHBEARER", &url, skew]);
    let token = issuer.token(&json!({"sub": "u0", "exp": crate::support::peer::now_ms() / 1000 + 2}));
    let mut wire = Wire::open(&endpoints.secured);
    handshake(&mut wire, "OAUTHBEARER", 1);
    let authenticated = sasl_authenticate_with(&mut wire, &format!("n,,\x01auth=Bearer {token}\x01\x01"), 2);
    assert!(
        authenticated.error_code == 0 && (1..=2000).contains(&authenticated.session_lifetime_ms),
        "{authenticated:?}"
    );
    eventually("the connection ends", || !is_served(&mut wire));
}

/// Tokens are verified against a JWKS URL, which is fetched again when the issuer rotates its key.
#[test]
fn tokens_are_checked() {
    let (first, second) = (Issuer::new("first"), Issuer::new("second"));
    let server = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!(
        "sasl.oauthbearer.jwks.endpoint.url=http://{}/keys",
        server.local_addr().expect("its address")
    );
    let keys = [first.keys(), second.keys()];
    let server = thread::spawn(move || {
        for (keys, stream) in keys.iter().zip(server.incoming().flatten()) {
            send_keys(stream, keys).expect("answering");
        }
    });
    let (broker, endpoints) = start(&[
        "sasl.enabled.mechanisms=OAUTHBEARER",
        &url,
        "sasl.oauthbearer.expected.audience=kafka",
        "sasl.oauthbearer.expected.issuer=us",
    ]);
    let line = |issuer: &Issuer, claim: &str, value: serde_json::Value| {
        let mut claims = json!({"sub": "u0", "aud": ["other", "kafka"], "iss": "us", "exp": 1_u64 << 34});
        claims[claim] = value;
        claims.as_object_mut().expect("claims").retain(|_, value| !value.is_null());
        format!("user list -X token={}", issuer.token(&claims))
    };
    run_ok(&endpoints.secured, &line(&first, "sub", json!("u0")));
    fails(&endpoints.secured, &line(&first, "sub", json!("u1")), 5, "CLUSTER_AUTHORIZATION_FAILED");
    let wrong =
        [("exp", json!(1000)), ("nbf", json!(1_u64 << 33)), ("aud", json!("other")), ("iss", json!("them"))];
    for (claim, value) in
        wrong.into_iter().chain(["exp", "aud", "iss", "sub"].map(|claim| (claim, json!(null))))
    {
        fails(&endpoints.secured, &line(&first, claim, value), 5, "cannot authenticate");
    }
    fails(&endpoints.secured, &line(&Issuer::new("first"), "sub", json!("u0")), 5, "cannot authenticate");
    // An unsigned token: {"alg":"none"}.{"sub":"u0"}.
    fails(
        &endpoints.secured,
        "user list -X token=eyJhbGciOiJub25lIn0.eyJzdWIiOiJ1MCJ9.",
        5,
        "cannot authenticate",
    );
    eventually("the new key is known", || {
        super::run(&endpoints.secured, &line(&second, "sub", json!("u0")), "").success
    });
    server.join().expect("the issuer");
    assert!(!broker.log().contains("eyJ"), "a token is in the log");
}

fn send_keys(mut stream: impl Read + Write, keys: &str) -> std::io::Result<()> {
    BufReader::new(&mut stream).lines().map_while(Result::ok).find(String::is_empty);
    write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{keys}", keys.len())?;
    stream.flush()
}

/// A typical issuer serves an RSA key over HTTPS. The broker accepts the key only if it trusts the server's
/// certificate.
#[test]
fn jwks_is_fetched_over_https() {
    let ((_own, certs), (_other, others)) = (certificates(), certificates());
    let pem = format!("{certs}/broker.pem");
    let chain = CertificateDer::pem_file_iter(&pem).expect("the file").flatten().collect();
    let key = PrivateKeyDer::from_pem_file(&pem).expect("its key");
    let tls = Arc::new(
        ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(chain, key)
            .expect("a certificate"),
    );
    let issuer = Issuer::rsa("only");
    let line = format!("topic list -X token={}", issuer.token(&json!({"sub": "ann", "exp": 1_u64 << 34})));
    for trusted in [&certs, &others] {
        let server = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!(
            "--set=sasl.oauthbearer.jwks.endpoint.url=https://{}/keys",
            server.local_addr().expect("its address")
        );
        let arguments =
            ["--listen", "SASL_PLAINTEXT://127.0.0.1:0", "--set=sasl.enabled.mechanisms=OAUTHBEARER", &url];
        let broker =
            Broker::ephemeral_after_shell(&format!("export SSL_CERT_FILE={trusted}/ca.pem"), &arguments);
        let (stream, _) = server.accept().expect("the broker connects");
        drop(server);
        let connection = ServerConnection::new(Arc::clone(&tls)).expect("a connection");
        let sent = send_keys(StreamOwned::new(connection, stream), &issuer.keys());
        if *trusted == certs {
            sent.expect("answering");
            run_ok(&broker.bootstrap, &line);
        } else {
            broker.wait_for_log("invalid peer certificate");
            fails(&broker.bootstrap, &line, 5, "cannot authenticate");
        }
    }
}
