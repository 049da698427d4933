//! Where the credentials for Google Cloud Storage come from. One source never falls back to another.

use super::{CloudVariables, check_endpoint, unsupported_source};

pub enum GcsCredentials {
    /// The key of a service account, in JSON.
    KeyFile(String),
    /// The service account of a Compute Engine instance, or of a pod with Workload Identity on GKE.
    Instance { metadata_host: String },
}

impl GcsCredentials {
    pub(super) fn new(source: &str, variables: &CloudVariables) -> Result<Self, String> {
        match source {
            "keys" => {
                variables.required(source, "GOOGLE_APPLICATION_CREDENTIALS", |_| Ok(())).map(Self::KeyFile)
            }
            "instance" => {
                let host = variables.checked("GCE_METADATA_HOST", check_host)?;
                Ok(Self::Instance {
                    metadata_host: host.unwrap_or_else(|| "metadata.google.internal".to_owned()),
                })
            }
            _ => {
                Err(unsupported_source(source, "keys, or instance, which includes Workload Identity on GKE"))
            }
        }
    }
}

fn check_host(host: &str) -> Result<(), &'static str> {
    check_endpoint(&format!("http://{host}")).map_err(|_| "expected HOST[:PORT]")
}
