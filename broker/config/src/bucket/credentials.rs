//! Where the keys of an S3 bucket come from. One source never falls back to another.

use super::{CREDENTIALS, Check, CloudVariables, check_endpoint, unsupported_source};

/// Not `Debug`, because it has secrets.
pub enum Credentials {
    Keys {
        id: String,
        secret: String,
        session_token: Option<String>,
    },
    /// IAM roles for service accounts, on EKS.
    WebIdentity {
        token_file: String,
        role: String,
        session_name: Option<String>,
        endpoint: Option<String>,
    },
    /// The role of an ECS task.
    Task {
        relative_uri: String,
    },
    /// EKS Pod Identity.
    Pod {
        uri: String,
        token_file: String,
    },
    /// The role of an EC2 instance.
    Instance {
        endpoint: Option<String>,
    },
}

impl Credentials {
    pub(super) fn new(source: &str, variables: &CloudVariables) -> Result<Self, String> {
        let required = |name: &str, check: Check| variables.required(source, name, check);
        let any: Check = |_| Ok(());
        Ok(match source {
            "keys" => Self::Keys {
                id: required("AWS_ACCESS_KEY_ID", check_header)?,
                secret: required("AWS_SECRET_ACCESS_KEY", any)?,
                session_token: variables.checked("AWS_SESSION_TOKEN", check_header)?,
            },
            "web-identity" => Self::WebIdentity {
                token_file: required("AWS_WEB_IDENTITY_TOKEN_FILE", any)?,
                role: required("AWS_ROLE_ARN", any)?,
                session_name: variables.get("AWS_ROLE_SESSION_NAME"),
                endpoint: variables.checked("AWS_ENDPOINT_URL_STS", check_endpoint)?,
            },
            "container" => match variables.checked("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", check_path)? {
                Some(relative_uri) => Self::Task { relative_uri },
                None => Self::Pod {
                    uri: required("AWS_CONTAINER_CREDENTIALS_FULL_URI", check_endpoint)?,
                    token_file: required("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", any)?,
                },
            },
            "instance" => {
                if variables
                    .get("AWS_EC2_METADATA_DISABLED")
                    .is_some_and(|it| it.eq_ignore_ascii_case("true"))
                {
                    return Err(format!("{CREDENTIALS}=instance contradicts AWS_EC2_METADATA_DISABLED=true"));
                }
                Self::Instance {
                    endpoint: variables.checked("AWS_EC2_METADATA_SERVICE_ENDPOINT", check_endpoint)?,
                }
            }
            _ => return Err(unsupported_source(source, "keys, web-identity, container or instance")),
        })
    }
}

fn check_header(value: &str) -> Result<(), &'static str> {
    value
        .bytes()
        .all(|it| it.is_ascii_graphic())
        .then_some(())
        .ok_or("expected ASCII characters without spaces")
}

fn check_path(value: &str) -> Result<(), &'static str> {
    value.starts_with('/').then_some(()).ok_or("expected a path that starts with '/'")
}
