//! Sends requests to a broker's HTTP port, for `--url`.

use std::{net::IpAddr, sync::Arc};

use alluvium_client::failure::Failure;
use alluvium_security::tls;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Uri,
    client::conn::http1::{SendRequest, handshake},
    header,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};

use super::{RawResponse, Request};
use crate::settings::Settings;

const MAX_RESPONSE_BYTES: usize = 256 << 20;

pub(super) type HttpConnection = SendRequest<Full<Bytes>>;

/// Checks that each URL has a host, and the scheme that the TLS settings call for.
pub(super) fn check_urls(settings: &Settings, urls: &[Uri]) -> Result<(), Failure> {
    let scheme = if settings.tls.is_some() { "https" } else { "http" };

    if let Some(url) = urls.iter().find(|url| url.scheme_str() != Some(scheme) || url.host().is_none()) {
        let hint = "a URL such as http://127.0.0.1:8082; with TLS (-X ca=FILE), it must start with https";
        return Err(Failure::usage("--url", format!("'{url}' is not an {scheme} URL")).hint(hint));
    }
    Ok(())
}

pub(super) fn is_loopback(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default();
    host == "localhost"
        || host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

pub(super) async fn open(
    url: &Uri,
    tls: Option<&Arc<rustls::ClientConfig>>,
) -> Result<HttpConnection, String> {
    let port = url.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
    let address = format!("{}:{port}", url.host().unwrap_or_default());

    let stream = TcpStream::connect(&address).await.map_err(|error| error.to_string())?;
    stream.set_nodelay(true).map_err(|error| error.to_string())?;

    match tls {
        Some(config) => start(tls::call(Arc::clone(config), stream, &address).await?).await,
        None => start(stream).await,
    }
}

pub(super) async fn exchange(
    connection: &mut HttpConnection,
    url: &Uri,
    request: &Request,
    authorization: Option<String>,
) -> Result<RawResponse, String> {
    let mut head = hyper::Request::builder()
        .method(&request.method)
        .uri(format!("{}/{}", url.path().trim_end_matches('/'), request.path))
        .header(header::HOST, url.authority().map_or("", |authority| authority.as_str()))
        .header("idempotency-key", &request.idempotency_key);
    if let Some(authorization) = authorization {
        head = head.header(header::AUTHORIZATION, authorization);
    }
    let sent = head.body(Full::new(request.body.clone())).map_err(|error| error.to_string())?;

    connection.ready().await.map_err(|error| error.to_string())?;
    let response = connection.send_request(sent).await.map_err(|error| error.to_string())?;

    let status = response.status().as_u16();
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
    Ok(RawResponse { status, body: body.map_err(|error| error.to_string())?.to_bytes() })
}

async fn start(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<HttpConnection, String> {
    let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    tokio::spawn(connection);
    Ok(sender)
}
