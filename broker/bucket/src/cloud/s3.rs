//! The client for S3, and for the stores that are compatible with it.

use alluvium_config::bucket::{Credentials, S3Settings};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use url::Url;

use super::{RETRIES, transport::Transport};

pub(super) fn client(
    bucket: String,
    endpoint: Option<Url>,
    settings: S3Settings,
) -> Result<AmazonS3, String> {
    let S3Settings { region, credentials, ca_bundle, encryption } = settings;
    let mut builder = match endpoint {
        Some(endpoint) => AmazonS3Builder::new().with_endpoint(endpoint),
        // The certificates of AWS cover only a name that is one DNS label.
        None => AmazonS3Builder::new().with_virtual_hosted_style_request(
            bucket.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-')),
        ),
    };
    for (key, value) in options_for(credentials) {
        if let Some(value) = value {
            builder = builder.with_config(key, value);
        }
    }
    if let Some(encryption) = encryption {
        builder = builder.with_config(option("aws_server_side_encryption")?, encryption.algorithm);
        if let Some(key_id) = encryption.kms_key_id {
            builder = builder.with_config(option("aws_sse_kms_key_id")?, key_id);
        }
    }
    let builder = builder
        .with_bucket_name(bucket)
        .with_region(region)
        // The signature needs this digest anyway.
        .with_checksum_algorithm(Checksum::SHA256)
        .with_disable_bulk_delete(true)
        .with_retry(RETRIES)
        .with_http_connector(Transport::new(ca_bundle));
    builder.build().map_err(|error| error.to_string())
}

/// The library exports the options for encryption only by their names.
fn option(name: &str) -> Result<AmazonS3ConfigKey, String> {
    name.parse().map_err(|error: object_store::Error| error.to_string())
}

fn options_for(credentials: Credentials) -> Vec<(AmazonS3ConfigKey, Option<String>)> {
    use AmazonS3ConfigKey::*;
    let mut options = match credentials {
        Credentials::Keys { id, secret, session_token } => {
            vec![(AccessKeyId, Some(id)), (SecretAccessKey, Some(secret)), (Token, session_token)]
        }
        Credentials::WebIdentity { token_file, role, session_name, endpoint } => vec![
            (WebIdentityTokenFile, Some(token_file)),
            (RoleArn, Some(role)),
            (RoleSessionName, session_name),
            (StsEndpoint, endpoint),
        ],
        Credentials::Task { relative_uri } => vec![(ContainerCredentialsRelativeUri, Some(relative_uri))],
        Credentials::Pod { uri, token_file } => {
            vec![
                (ContainerCredentialsFullUri, Some(uri)),
                (ContainerAuthorizationTokenFile, Some(token_file)),
            ]
        }
        Credentials::Instance { endpoint } => {
            return vec![(MetadataEndpoint, endpoint.map(|it| it.trim_end_matches('/').to_owned()))];
        }
    };
    // The library falls back to the instance metadata service if it finds the options incomplete. This leaves it no host.
    options.push((MetadataEndpoint, Some(String::new())));
    options
}
