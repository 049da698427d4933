//! The OpenAPI document. `cargo test-openapi` generates `openapi.json` from the doc comments on the handlers and their
//! types. No other build compiles the generator.

use axum::{http::header, response::IntoResponse};

const DOCUMENT: &str = include_str!("../openapi.json");

/// Defines a module's `api` router from lines of the form `get "/path" => handler,`, or from a list of modules that do so.
/// Each handler needs a `utoipa::path` attribute.
macro_rules! routes {
    ($($method:ident $path:literal => $handler:ident,)+) => {
        pub(crate) fn api() -> axum::Router {
            axum::Router::new()$(.route($path, axum::routing::$method(crate::erased::erased($handler))))+
        }

        #[cfg(feature = "openapi")]
        pub(crate) fn operations() -> Vec<crate::openapi::generator::Operation> {
            vec![$({
                #[derive(utoipa::OpenApi)]
                #[openapi(paths($handler))]
                struct Document;
                let document = <Document as utoipa::OpenApi>::openapi();
                crate::openapi::generator::Operation { method: stringify!($method), path: $path, document }
            }),+]
        }
    };
    ($($module:ident,)+) => {
        pub(crate) fn api() -> axum::Router {
            axum::Router::new()$(.merge($module::api()))+
        }

        #[cfg(feature = "openapi")]
        pub(crate) fn operations() -> Vec<crate::openapi::generator::Operation> {
            [$($module::operations()),+].into_iter().flatten().collect()
        }
    };
}
pub(crate) use routes;

pub(crate) async fn document() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT)
}

#[cfg(feature = "openapi")]
pub(crate) mod generator {
    use axum::http::StatusCode;
    use utoipa::openapi::{
        Info, OpenApi, Paths, RefOr, Responses,
        security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme},
    };

    /// A route, and the description of its handler.
    pub(crate) struct Operation {
        pub(crate) method: &'static str,
        pub(crate) path: &'static str,
        pub(crate) document: OpenApi,
    }

    /// The document that the doc comments describe.
    pub fn generate() -> OpenApi {
        let mut all = OpenApi::new(Info::new("Alluvium", env!("CARGO_PKG_VERSION")), Paths::new());
        for Operation { method, path, document } in crate::operations() {
            let described = serde_json::json!(document.paths);
            assert!(described[path][method].is_object(), "{method} {path} is described as {described}");
            all.merge(document);
        }

        add_authentication(&mut all);
        for path in all.paths.paths.values_mut() {
            let methods = [&mut path.get, &mut path.post, &mut path.put, &mut path.patch, &mut path.delete];
            for operation in methods.into_iter().flatten() {
                operation.tags = None;
                describe_responses(&mut operation.responses);
            }
        }
        all
    }

    /// Lists every authentication scheme as optional, because the listener's settings decide which apply.
    fn add_authentication(document: &mut OpenApi) {
        let mut requirements = vec![SecurityRequirement::default()];
        for (name, scheme) in [("password", HttpAuthScheme::Basic), ("token", HttpAuthScheme::Bearer)] {
            let components = document.components.get_or_insert_default();
            components.add_security_scheme(name, SecurityScheme::Http(Http::new(scheme)));
            let no_scopes: [&str; 0] = [];
            requirements.push(SecurityRequirement::new(name, no_scopes));
        }
        document.security = Some(requirements);
    }

    /// Describes each response by its status, because OpenAPI requires a description.
    fn describe_responses(responses: &mut Responses) {
        for (status, response) in &mut responses.responses {
            if let RefOr::T(response) = response {
                let reason = status.parse().ok().and_then(|status: StatusCode| status.canonical_reason());
                response.description = reason.unwrap_or("An error").to_owned();
            }
        }
    }
}
