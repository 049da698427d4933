//! Accepts connections on the admin port. When the connection limit is reached, the oldest connection is closed, so
//! that idle clients cannot block health probes.

use std::{collections::VecDeque, sync::Arc};

use alluvium_security::tls::{HANDSHAKE_TIME, Tls};
use axum::{
    Router,
    extract::Request,
    http::StatusCode,
    middleware::{self, Next},
    response::IntoResponse,
    serve::Listener,
};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::{net::TcpListener, task::JoinHandle, time::timeout};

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
    let (origins, is_plaintext) = (Arc::new(origins), tls.is_none());
    let router = router.layer(middleware::from_fn(move |request: Request, next: Next| {
        let checked = if is_plaintext && is_browser_request(request.headers()) {
            origins.check_host(request.headers())
        } else {
            Ok(())
        };
        async move {
            match checked {
                Ok(()) => next.run(request).await,
                Err(reason) => (StatusCode::FORBIDDEN, reason + "\n").into_response(),
            }
        }
    }));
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
        let (routes, tls) = (TowerToHyperService::new(router.clone()), tls.clone());
        open.push_back(tokio::spawn(async move {
            let stream: Box<dyn Stream> = match tls {
                None => Box::new(stream),
                Some(tls) => match timeout(HANDSHAKE_TIME, tls.accept(stream)).await {
                    Ok(Ok(stream)) => Box::new(stream),
                    _ => return,
                },
            };
            let stream = Timed::new(stream, WRITE_TIMEOUT, None);
            connection::serve(stream, move |request| routes.call(request), std::future::pending()).await;
        }));
    }
}
