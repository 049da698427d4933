//! The client for Azure Blob Storage.

use alluvium_config::bucket::{AzureCredentials, AzureSettings};
use object_store::azure::{AzureAccessKey, MicrosoftAzure, MicrosoftAzureBuilder, split_sas};
use url::Url;

use super::{RETRIES, transport::Transport};

pub(super) fn client(
    container: String,
    endpoint: Option<Url>,
    settings: AzureSettings,
) -> Result<MicrosoftAzure, String> {
    let mut builder = MicrosoftAzureBuilder::new()
        .with_account(settings.account)
        .with_container_name(container)
        .with_retry(RETRIES)
        .with_http_connector(Transport::new(None));
    if let Some(endpoint) = endpoint {
        builder = builder.with_endpoint(endpoint.as_str().trim_end_matches('/').to_owned());
    }
    with_credentials(builder, settings.credentials)?.build().map_err(|error| error.to_string())
}

/// Always names the type. The library would otherwise guess it, and fall back to the instance metadata service.
fn with_credentials(
    mut builder: MicrosoftAzureBuilder,
    credentials: AzureCredentials,
) -> Result<MicrosoftAzureBuilder, &'static str> {
    Ok(match credentials {
        AzureCredentials::Key(key) => {
            // The library's error quotes a part of the key.
            AzureAccessKey::try_new(&key).map_err(|_| "AZURE_STORAGE_KEY is not in Base64")?;
            builder.with_credential_type("access_key").with_access_key(key)
        }
        AzureCredentials::Sas(token) => {
            let pairs = split_sas(&token).map_err(|_| "AZURE_STORAGE_SAS_TOKEN is not a SAS token")?;
            builder.with_credential_type("sas_token").with_sas_authorization(pairs)
        }
        AzureCredentials::WorkloadIdentity { client_id, tenant_id, token_file, authority } => {
            if let Some(authority) = authority {
                builder = builder.with_authority_host(authority.trim_end_matches('/'));
            }
            builder
                .with_credential_type("workload_identity")
                .with_client_id(client_id)
                .with_tenant_id(tenant_id)
                .with_federated_token_file(token_file)
        }
        AzureCredentials::Instance { client_id, endpoint } => {
            if let Some(client_id) = client_id {
                builder = builder.with_client_id(client_id);
            }
            if let Some(endpoint) = endpoint {
                let host = endpoint.trim_end_matches('/');
                builder = builder.with_msi_endpoint(format!("{host}/metadata/identity/oauth2/token"));
            }
            builder.with_credential_type("managed_identity")
        }
    })
}
