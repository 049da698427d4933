//! Sends requests of the HTTP API through a Kafka connection, so that a command needs no other port.

use std::time::Duration;

use alluvium_client::{
    Client, bracketed,
    connection::{Connection, ConnectionError},
    failure::Failure,
};
use alluvium_protocol::{ErrorCode, messages::relay_http::RelayHttpRequest};
use futures_util::{StreamExt, stream::FuturesUnordered};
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

pub(super) fn is_supported(connection: &Connection) -> bool {
    connection.supports::<RelayHttpRequest>()
}

/// The brokers' addresses, beginning with one that relays. It is empty if none does, as with Kafka and older versions.
/// During an upgrade, the others may reject a request, which then goes to the next one.
pub(super) async fn discover(client: &Client) -> Result<Vec<Uri>, Failure> {
    let brokers = client.metadata(Some(&[])).await?.brokers;
    let mut addresses: Vec<String> =
        brokers.iter().map(|broker| format!("{}:{}", bracketed(&broker.host), broker.port)).collect();

    let Some(first) = find_relay(client, &addresses).await? else { return Ok(Vec::new()) };
    addresses.retain(|address| *address != first);
    addresses.insert(0, first);

    Ok(addresses.iter().filter_map(|address| format!("{SCHEME}://{address}").parse().ok()).collect())
}

/// Prefers the bootstrap broker, whose address works even if the advertised ones do not.
async fn find_relay(client: &Client, addresses: &[String]) -> Result<Option<String>, Failure> {
    let bootstrap = client.any_broker().await?;
    if is_supported(&bootstrap) {
        return Ok(Some(bootstrap.address().to_owned()));
    }

    let others = addresses.iter().filter(|address| *address != bootstrap.address());
    let mut opening: FuturesUnordered<_> = others.map(|address| client.open_dedicated(address)).collect();
    while let Some(opened) = opening.next().await {
        if let Ok(connection) = opened
            && is_supported(&connection)
        {
            return Ok(Some(connection.address().to_owned()));
        }
    }
    Ok(None)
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
