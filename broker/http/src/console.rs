//! The web console: a single page that uses the `/v1` API like any other client. It needs no build step and loads no
//! external resources.

use axum::{Router, http::header::CONTENT_TYPE, routing::get};

const SCRIPT: &str = "text/javascript; charset=utf-8";
const FILES: [(&str, &str, &str); 8] = [
    ("/", "text/html; charset=utf-8", include_str!("console/index.html")),
    ("/console/style.css", "text/css; charset=utf-8", include_str!("console/style.css")),
    ("/console/icon.svg", "image/svg+xml", include_str!("console/icon.svg")),
    ("/console/main.js", SCRIPT, include_str!("console/main.js")),
    ("/console/parts.js", SCRIPT, include_str!("console/parts.js")),
    ("/console/records.js", SCRIPT, include_str!("console/records.js")),
    ("/console/topics.js", SCRIPT, include_str!("console/topics.js")),
    ("/console/groups.js", SCRIPT, include_str!("console/groups.js")),
];

pub(super) fn routes() -> Router {
    FILES.into_iter().fold(Router::new(), |router, (path, kind, text)| {
        router.route(path, get(([(CONTENT_TYPE, kind)], text)))
    })
}
