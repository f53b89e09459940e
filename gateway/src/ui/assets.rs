//! The dashboard's static files, embedded at compile time. They contain no cluster data.

use axum::Router;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};

/// Allows only same-origin resources and forbids framing. Requiring Trusted Types without allowing
/// a policy makes the browser reject `innerHTML` and the other sinks that parse strings.
const CSP: &str = "default-src 'none'; img-src data:; script-src 'self'; style-src 'self'; \
    connect-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! embed {
    ($($file:literal),* $(,)?) => {
        &[$((concat!("/ui/assets/", $file), include_str!(concat!("assets/", $file)))),*]
    };
}

/// URL paths and contents.
const ASSETS: &[(&str, &str)] = embed![
    "api.js",
    "chart.js",
    "cluster.js",
    "dom.js",
    "format.js",
    "health.js",
    "main.js",
    "style.css",
    "traffic.js",
    "vendor/uplot/LICENSE",
    "vendor/uplot/uPlot.esm.js",
    "vendor/uplot/uPlot.min.css",
    "views/actors.js",
    "views/batches.js",
    "views/chat.js",
    "views/map.js",
    "views/overview.js",
    "views/requests.js",
    "views/timeline.js",
    "views/usage.js",
    "views/workers.js",
];

pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let index = async || {
        respond(
            "text/html; charset=utf-8",
            include_str!("assets/index.html"),
        )
    };
    let mut router = Router::new().route("/ui", get(index));
    for &(path, text) in ASSETS {
        let asset = move || std::future::ready(respond(content_type(path), text));
        router = router.route(path, get(asset));
    }
    router
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit_once('.') {
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "js")) => "text/javascript; charset=utf-8",
        _ => "text/plain; charset=utf-8",
    }
}

fn respond(content_type: &'static str, text: &'static str) -> Response {
    let headers = [
        (CONTENT_TYPE, content_type),
        (CONTENT_SECURITY_POLICY, CSP),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-cache"),
    ];
    (headers, text).into_response()
}
