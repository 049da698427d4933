//! Sends requests of the HTTP API through a Kafka connection, for clusters whose HTTP port is off or out of reach.

use alluvium_client::{Client, bracketed, connection::Connection, failure::Failure};
use alluvium_protocol::{ErrorCode, messages::relay_http::RelayHttpRequest};
use hyper::Uri;

use super::{RawResponse, Request};
use crate::settings::Settings;

/// The scheme of a URL that stands for a Kafka listener.
pub(super) const SCHEME: &str = "kafka";

/// The brokers' addresses, beginning with one that responds. It is empty for Kafka and older versions, which do not relay.
pub(super) async fn discover(settings: &Settings) -> Result<Vec<Uri>, Failure> {
    let client = Client::connect(settings).await?;
    let first = client.any_broker().await?;
    if !first.supports::<RelayHttpRequest>() {
        return Ok(Vec::new());
    }

    let mut addresses = vec![first.address().to_owned()];
    for broker in client.metadata(Some(&[])).await?.brokers {
        let address = format!("{}:{}", bracketed(&broker.host), broker.port);
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses.iter().filter_map(|address| format!("{SCHEME}://{address}").parse().ok()).collect())
}

pub(super) async fn open(settings: &Settings, address: &str) -> Result<Connection, String> {
    let timeout = std::time::Duration::from_millis(settings.timeout_ms);
    Connection::open(address, &settings.into(), timeout).await.map_err(|error| error.to_string())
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
