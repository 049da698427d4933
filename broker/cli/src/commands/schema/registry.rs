//! The paths, requests and error responses of the schema registry's API that several commands use.

use alluvium_api::registry::{RegistryFailure, Subjects};
use alluvium_cli_connection::http::{Api, Request, encoded};
use alluvium_client::failure::Failure;
use alluvium_schemas::registry::Code;
use hyper::Method;
use serde::Deserialize;
use serde_json::Value;

pub(crate) fn versions_path(subject: &str) -> String {
    format!("subjects/{}/versions", encoded(subject))
}

pub(crate) fn get(path: String) -> Request {
    Request::at_root(Method::GET, path)
}

/// Has the registry take over a schemas topic that another registry or a restore wrote. It then skips 1,000 IDs,
/// because records may carry IDs whose schemas never reached that topic.
pub(super) async fn adopt(api: &Api) -> Result<Subjects, Failure> {
    api.call_for("schemas", Request::new(Method::POST, "schemas/adopt".to_owned())).await
}

/// Whether a response is the error with this code.
pub(super) fn has_code(body: &Value, code: Code) -> bool {
    message_of(body, code).is_some()
}

/// The message of a response, if it is the error with this code.
pub(super) fn message_of(body: &Value, code: Code) -> Option<String> {
    let error = RegistryFailure::deserialize(body).ok()?;
    (error.error_code == code.0).then_some(error.message)
}

/// Whether the status is a success, or says that there was nothing to delete.
pub(super) fn is_deleted(status: u16) -> bool {
    status < 300 || status == 404
}
