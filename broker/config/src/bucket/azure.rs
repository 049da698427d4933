//! The storage account of Azure Blob Storage, and where its credentials come from. One source never falls back to
//! another.

use super::{Check, CloudVariables, check_endpoint, consists_of, unsupported_source};

pub struct AzureSettings {
    pub account: String,
    pub credentials: AzureCredentials,
}

/// Not `Debug`, because it has secrets.
pub enum AzureCredentials {
    /// The account's access key, in Base64.
    Key(String),
    /// A shared access signature, as the query of a URL.
    Sas(String),
    /// Microsoft Entra Workload ID, on AKS.
    WorkloadIdentity { client_id: String, tenant_id: String, token_file: String, authority: Option<String> },
    /// The managed identity of a virtual machine. The client ID selects one that a user has assigned.
    Instance { client_id: Option<String>, endpoint: Option<String> },
}

impl AzureSettings {
    pub(super) fn new(source: &str, variables: &CloudVariables) -> Result<Self, String> {
        let required = |name: &str, check: Check| variables.required(source, name, check);
        let any: Check = |_| Ok(());

        let account = required("AZURE_STORAGE_ACCOUNT", check_account)?;
        let credentials = match source {
            "keys" => AzureCredentials::Key(required("AZURE_STORAGE_KEY", any)?),
            "sas" => AzureCredentials::Sas(required("AZURE_STORAGE_SAS_TOKEN", check_sas)?),
            "web-identity" => AzureCredentials::WorkloadIdentity {
                client_id: required("AZURE_CLIENT_ID", any)?,
                tenant_id: required("AZURE_TENANT_ID", any)?,
                token_file: required("AZURE_FEDERATED_TOKEN_FILE", any)?,
                authority: variables.checked("AZURE_AUTHORITY_HOST", check_endpoint)?,
            },
            "instance" => AzureCredentials::Instance {
                client_id: variables.get("AZURE_CLIENT_ID"),
                endpoint: variables.checked("AZURE_POD_IDENTITY_AUTHORITY_HOST", check_endpoint)?,
            },
            _ => return Err(unsupported_source(source, "keys, sas, web-identity or instance")),
        };
        Ok(Self { account, credentials })
    }
}

/// The name becomes a part of a host name.
fn check_account(name: &str) -> Result<(), &'static str> {
    consists_of(name, "").then_some(()).ok_or("expected the name of a storage account: letters and digits")
}

fn check_sas(token: &str) -> Result<(), &'static str> {
    let is_signed = token.trim_start_matches('?').split('&').any(|pair| pair.starts_with("sig="));
    (is_signed && !token.contains("://")).then_some(()).ok_or("expected a SAS token, such as sv=...&sig=...")
}
