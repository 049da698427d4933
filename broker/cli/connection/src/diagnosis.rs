//! Explains a failed connection. A listener that needs TLS or SASL just closes a connection that lacks it, so this
//! connects to the same address again, without credentials, to find out which it is.
//!
//! The error keeps its name, on which scripts depend. Its exit code changes only for missing credentials, which are a
//! denial like wrong ones.

use std::{io, time::Duration};

use alluvium_client::{
    Options,
    connection::{Connection, ConnectionError, versions_request},
    failure::{Exit, Failure},
};
use alluvium_protocol::{ErrorCode, Str, encode_request, messages::sasl_handshake::SaslHandshakeRequest};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::settings::{ProfileUse, Settings};

/// The first bytes of a TLS alert: its content type and the major version.
const TLS_ALERT: [u8; 2] = [0x15, 0x03];
const DEFAULT_MECHANISM: &str = "SCRAM-SHA-256";
const SAVE_HINT: &str = "`alluvium profile create NAME` with the same flags stores them";

/// How the client's settings differ from the listener's.
enum Mismatch {
    NeedsTls,
    HasNoTls,
    UnknownCa,
    OtherHost,
    NeedsSasl { mechanisms: Vec<String> },
    HasNoSasl,
}

/// Adds to a failure what is wrong with the settings, and which profile (a saved set of settings) they come from.
pub async fn explain(settings: &Settings, mut failure: Failure) -> Failure {
    let limit = Duration::from_millis(settings.timeout_ms);
    let mismatch = timeout(limit, find_mismatch(settings, &failure, limit)).await.ok().flatten();
    if let Some(mismatch) = &mismatch {
        failure = describe(mismatch, failure);
    }

    match &settings.profile {
        ProfileUse::InUse(name) if matches!(failure.exit(), Exit::Unreachable | Exit::Denied) => {
            failure.message = format!("profile '{name}': {}", failure.message);
            // A hint may suggest another address with -B. The profile applies to that only if --profile names it.
            failure.hint = failure.hint.map(|hint| hint.replace("-B ", &format!("--profile {name} -B ")));
        }
        ProfileUse::Skipped(name) if mismatch.is_some() => {
            let hint = failure.hint.take().unwrap_or_default();
            failure.hint = Some(format!(
                "{hint}. Profile '{name}' has other addresses, so it applies only with --profile {name}"
            ));
        }
        _ => {}
    }
    failure
}

async fn find_mismatch(settings: &Settings, failure: &Failure, limit: Duration) -> Option<Mismatch> {
    if failure.error_code() == Some(ErrorCode::IllegalSaslState) {
        return Some(Mismatch::HasNoSasl);
    }

    // The item of a connection failure is the broker's address.
    let address = &failure.item;
    let anonymous = Options { credentials: None, ..Options::from(settings) };
    if failure.name == "BROKER_UNREACHABLE" && failure.message.contains("TLS handshake") {
        if failure.message.contains("UnknownIssuer") {
            return Some(Mismatch::UnknownCa);
        }
        if failure.message.contains("not valid for name") {
            return Some(Mismatch::OtherHost);
        }
        let plaintext = Options { tls: None, ..anonymous };
        return Connection::open(address, &plaintext, limit).await.is_ok().then_some(Mismatch::HasNoTls);
    }
    if failure.name != "CONNECTION_CLOSED" {
        return None;
    }

    match Connection::open(address, &anonymous, limit).await {
        Ok(connection) if settings.credentials.is_none() => {
            let request = SaslHandshakeRequest { mechanism: Str::from_static(DEFAULT_MECHANISM) };
            let response = connection.request(&request).await.ok()?;
            let mechanisms: Vec<String> = response.mechanisms.iter().map(ToString::to_string).collect();
            let uses_sasl = response.error_code != ErrorCode::IllegalSaslState.number();
            (uses_sasl && !mechanisms.is_empty()).then_some(Mismatch::NeedsSasl { mechanisms })
        }
        Err(ConnectionError::Closed { .. }) if settings.tls.is_none() => {
            responds_with_tls_alert(address).await.ok()?.then_some(Mismatch::NeedsTls)
        }
        _ => None,
    }
}

async fn responds_with_tls_alert(address: &str) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    // Any plaintext request will do, so its version and correlation ID are 0.
    stream.write_all(&encode_request(&versions_request(), 0, 0, &Str::from_static("alluvium-cli"))).await?;

    let mut start = [0; TLS_ALERT.len()];
    stream.read_exact(&mut start).await?;
    Ok(start == TLS_ALERT)
}

fn describe(mismatch: &Mismatch, failure: Failure) -> Failure {
    let address = failure.item.clone();
    match mismatch {
        Mismatch::NeedsTls => failure.with_message(format!("{address} requires TLS, and closed the connection")).hint(
            format!("-X ca=FILE, or -X security=SSL for a public CA; for SASL, also -X user=NAME; {SAVE_HINT}"),
        ),
        Mismatch::HasNoTls => failure
            .with_message(format!("cannot connect to {address}: this listener does not use TLS"))
            .hint("pass the address of a TLS listener, or connect without -X ca, -X certificate and -X security"),
        Mismatch::UnknownCa => failure.hint(format!("-X ca=FILE, with the CA that issued the broker's certificate; {SAVE_HINT}")),
        Mismatch::OtherHost => failure.hint(
            "connect by a name that the certificate has, or add this one: alluvium generate certs DIR --renew --host NAME",
        ),
        Mismatch::HasNoSasl => {
            failure.hint("pass the address of a SASL listener, or connect without credentials: -X user= -X token=")
        }
        Mismatch::NeedsSasl { mechanisms } => {
            let message =
                format!("{address} requires SASL authentication ({}), and closed the connection", mechanisms.join(", "));
            let has_tokens = mechanisms.iter().any(|mechanism| mechanism == "OAUTHBEARER");
            let login = if has_tokens { "; with single sign-on, run `alluvium login`" } else { "" };
            Failure::local(Exit::Denied, &failure.name, &*address, message)
                .hint(format!("{}; {SAVE_HINT}{login}", credential_flags(mechanisms)))
        }
    }
}

fn credential_flags(mechanisms: &[String]) -> String {
    const WITH_PASSWORD: &str = "-X user=NAME, with the password in ALLUVIUM_SASL_PASSWORD";

    let is_enabled = |name: &&str| mechanisms.iter().any(|mechanism| mechanism == name);
    match [DEFAULT_MECHANISM, "SCRAM-SHA-512", "PLAIN"].into_iter().find(is_enabled) {
        Some(DEFAULT_MECHANISM) => WITH_PASSWORD.to_owned(),
        Some(other) => format!("-X mechanism={other} {WITH_PASSWORD}"),
        None => "-X token=JWT, or ALLUVIUM_SASL_TOKEN".to_owned(),
    }
}
