//! Sends requests of the HTTP API through a Kafka connection, so that a command needs no other port. A *relay* is
//! a Kafka listener that is used in this way.

use std::time::Duration;

use alluvium_client::{
    Client, bracketed,
    connection::{Connection, ConnectionError},
    failure::Failure,
};
use alluvium_protocol::{ErrorCode, messages::relay_http::RelayHttpRequest};
use hyper::Uri;

use super::{RawResponse, Request};
use crate::settings::Settings;

/// The scheme of a URL that stands for a Kafka listener.
const SCHEME: &str = "kafka";

pub(super) fn is_relay(url: &Uri) -> bool {
    url.scheme_str() == Some(SCHEME)
}

/// The `HOST:PORT` of a relay.
pub(super) fn address(url: &Uri) -> String {
    url.authority().map(ToString::to_string).unwrap_or_default()
}

/// The brokers' addresses, of which there is at least one. `None` if the broker is Apache Kafka, which does not relay.
///
/// The bootstrap broker comes first, because its address works even if the advertised ones do not.
pub(super) async fn discover(settings: &Settings) -> Result<Option<Vec<Uri>>, Failure> {
    let client = Client::connect(settings).await?;
    let bootstrap = client.any_broker().await?;
    if !bootstrap.supports::<RelayHttpRequest>() {
        return Ok(None);
    }

    let mut addresses = vec![bootstrap.address().to_owned()];
    for broker in client.metadata(Some(&[])).await?.brokers {
        let address = format!("{}:{}", bracketed(&broker.host), broker.port);
        if address != bootstrap.address() {
            addresses.push(address);
        }
    }

    let urls: Vec<Uri> =
        addresses.iter().filter_map(|address| format!("{SCHEME}://{address}").parse().ok()).collect();
    Ok((!urls.is_empty()).then_some(urls))
}

pub(super) async fn open(settings: &Settings, url: &Uri) -> Result<Connection, ConnectionError> {
    Connection::open(&address(url), &settings.into(), Duration::from_millis(settings.timeout_ms)).await
}

pub(super) async fn exchange(connection: &Connection, request: &Request) -> Result<RawResponse, String> {
    let relayed = RelayHttpRequest {
        method: request.method.as_str().into(),
        target: format!("/{}", request.path).into(),
        idempotency_key: request.idempotency_key.as_str().into(),
        body: request.body.clone(),
    };
    let response =
        connection.request_with_wait(&relayed, request.timeout).await.map_err(|error| error.to_string())?;

    if response.error_code != 0 {
        let name = ErrorCode::from_number(response.error_code).map_or("an unknown error", ErrorCode::name);
        return Err(format!("the broker rejected the request with {name}"));
    }
    Ok(RawResponse { status: response.status.cast_unsigned(), body: response.body })
}
