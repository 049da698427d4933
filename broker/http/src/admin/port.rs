//! Accepts connections on the admin port. When the connection limit is reached, the oldest connection is closed, so
//! that idle clients cannot block health probes.

use std::{collections::VecDeque, sync::Arc};

use alluvium_security::tls::{HANDSHAKE_TIME, Tls};
use axum::{
    Router,
    extract::{Request, State},
    http::StatusCode,
    middleware::{self, Next},
    response::{IntoResponse, Response},
    serve::Listener,
};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinHandle,
    time::timeout,
};

use super::{
    connection::{self, Stream, Timed, WRITE_TIMEOUT},
    pages::{OriginPolicy, is_browser_request},
};

pub async fn serve(
    mut listener: TcpListener,
    router: Router,
    tls: Option<Arc<Tls>>,
    origins: OriginPolicy,
    max_connections: usize,
) {
    let router = if tls.is_none() {
        router.layer(middleware::from_fn_with_state(Arc::new(origins), check_host))
    } else {
        router
    };

    let mut open = VecDeque::<JoinHandle<()>>::new();
    loop {
        let (stream, _) = Listener::accept(&mut listener).await;

        open.retain(|connection| !connection.is_finished());
        if open.len() >= max_connections
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
            // Wait until the old socket is closed before accepting another, to bound file descriptor use.
            let _ = oldest.await;
        }

        open.push_back(tokio::spawn(serve_connection(stream, router.clone(), tls.clone())));
    }
}

/// Protects a port without TLS against DNS rebinding.
async fn check_host(State(origins): State<Arc<OriginPolicy>>, request: Request, next: Next) -> Response {
    if is_browser_request(request.headers())
        && let Err(reason) = origins.check_host(request.headers())
    {
        return (StatusCode::FORBIDDEN, reason + "\n").into_response();
    }

    next.run(request).await
}

async fn serve_connection(stream: TcpStream, router: Router, tls: Option<Arc<Tls>>) {
    let stream: Box<dyn Stream> = match tls {
        None => Box::new(stream),
        Some(tls) => match timeout(HANDSHAKE_TIME, tls.accept(stream)).await {
            Ok(Ok(stream)) => Box::new(stream),
            _ => return,
        },
    };

    let stream = Timed::new(stream, WRITE_TIMEOUT, None);
    let routes = TowerToHyperService::new(router);
    connection::serve(stream, move |request| routes.call(request), std::future::pending()).await;
}
