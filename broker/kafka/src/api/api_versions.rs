//! ApiVersions (18), versions 0 to 5: lists the supported APIs and versions.
//!
//! | version | adds |
//! | --- | --- |
//! | 1 | throttle time |
//! | 3 | flexible body (but not response header), client software name (KIP-511), features (KIP-584) |
//! | 4 | supported features with minimum version 0 (KIP-1022) |
//! | 5 | the expected cluster and node ID, and REBOOTSTRAP_REQUIRED if the address now has another broker (KIP-1242) |
//!
//! A request with an unsupported version is not parsed. It gets a v0 response with UNSUPPORTED_VERSION and the version
//! range of ApiVersions, so that the client can retry within that range. A normal response also lists `FEATURES`;
//! producers use `transaction.version` to choose their transaction protocol (KIP-890).

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Request, Str,
    apis::{APIS, Api, EXTENSIONS, METADATA_LEVEL, METADATA_VERSION},
    messages::api_versions::{
        ApiVersion, ApiVersionsRequest, ApiVersionsResponse, FinalizedFeature, OWN_SOFTWARE, SupportedFeature,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::cluster::status,
};
use replication::{
    NodeId,
    metadata::features::{FEATURES, FeatureLevels},
};

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: ApiVersionsRequest,
) -> ApiVersionsResponse {
    if let Err(code) = validate(broker, context.version, &request) {
        return ApiVersionsResponse { error_code: code.number(), ..ApiVersionsResponse::default() };
    }

    let FeatureLevels { epoch, levels } = &*status::feature_levels(broker);
    let levels = levels.iter().map(|(name, level)| (name.as_str(), *level));
    let finalized = levels.chain([(METADATA_VERSION, METADATA_LEVEL)]).map(|(name, level)| {
        FinalizedFeature { name: Str::from(name), max_version_level: level, min_version_level: level }
    });

    let extensions = if *request.client_software_name == *OWN_SOFTWARE { EXTENSIONS } else { &[] };
    ApiVersionsResponse {
        api_keys: keys(APIS),
        extension_keys: keys(extensions),
        supported_features: supported_features(context.version),
        finalized_features_epoch: *epoch,
        finalized_features: finalized.collect(),
        ..ApiVersionsResponse::default()
    }
}

fn supported_features(version: i16) -> Vec<SupportedFeature> {
    let mut supported = Vec::new();
    // ApiVersions v3 does not allow a minimum feature level of 0 (KAFKA-17011).
    if version >= 4 {
        supported.extend(FEATURES.iter().map(|feature| SupportedFeature {
            name: Str::from_static(feature.name),
            min_version: 0,
            max_version: feature.newest,
        }));
    }

    supported.push(SupportedFeature {
        name: Str::from_static(METADATA_VERSION),
        min_version: METADATA_LEVEL,
        max_version: METADATA_LEVEL,
    });
    supported
}

/// The response to an ApiVersions request with an unsupported version. The caller must encode the response as
/// ApiVersions v0.
pub fn unsupported() -> ApiVersionsResponse {
    ApiVersionsResponse {
        error_code: ErrorCode::UnsupportedVersion.number(),
        api_keys: keys(APIS).into_iter().filter(|api| api.api_key == ApiVersionsRequest::KEY).collect(),
        ..ApiVersionsResponse::default()
    }
}

fn validate(broker: &Broker, version: i16, request: &ApiVersionsRequest) -> Result<(), ErrorCode> {
    let software = [&request.client_software_name, &request.client_software_version];
    if version >= 3 && !software.into_iter().all(is_valid_software_field) {
        return Err(ErrorCode::InvalidRequest);
    }

    // The client names both the cluster and the node that it expects, or neither.
    match (&request.cluster_id, request.node_id) {
        (None, -1) => Ok(()),
        (None, _) | (_, -1) => Err(ErrorCode::InvalidRequest),
        (Some(cluster_id), node_id) if status::has_identity(broker, cluster_id, NodeId(node_id)) => Ok(()),
        _ => Err(ErrorCode::RebootstrapRequired),
    }
}

fn keys(apis: &[Api]) -> Vec<ApiVersion> {
    apis.iter()
        .map(|api| ApiVersion { api_key: api.key, min_version: api.min, max_version: api.max })
        .collect()
}

/// Whether a software name or version matches `[a-zA-Z0-9](?:[a-zA-Z0-9\-.]*[a-zA-Z0-9])?`.
fn is_valid_software_field(text: &Str) -> bool {
    let is_alphanumeric = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = text.as_bytes();
    is_alphanumeric(bytes.first())
        && is_alphanumeric(bytes.last())
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn software_names_are_letters_digits_dots_and_hyphens_inside() {
        for good in ["a", "1", "librdkafka", "apache-kafka-java", "4.3.1", "v1.0.0-rc.1", "a--b"] {
            assert!(is_valid_software_field(&good.into()), "{good}");
        }
        for bad in ["", "-", "a-", "-a", ".1", "a b", "a_b", "\u{e9}", "a\n"] {
            assert!(!is_valid_software_field(&bad.into()), "{bad}");
        }
    }

    #[test]
    fn ranges_that_old_clients_derive_features_from() {
        let range = |key: i16| {
            keys(APIS).iter().find(|api| api.api_key == key).map(|api| (api.min_version, api.max_version))
        };
        assert_eq!(range(0), Some((0, 13)));
        assert!(range(22).is_some_and(|(_, max)| max < 6));
    }
}
