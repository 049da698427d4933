//! Parses the principals, operations and resources in the arguments of `alluvium acl`.

use std::sync::Arc;

use alluvium_security::{authorizer::CLUSTER, groups::GROUP};
use metadata::access::acl::{Operation, ResourceType};

/// A resource as the user wrote it. In a rule, a name that ends with `*` is a prefix.
#[derive(Clone)]
pub(super) struct Resource {
    pub(super) resource_type: ResourceType,
    pub(super) name: String,
}

/// Looks up a value by name, ignoring case, `-` and `_`: `describe-configs`, `DescribeConfigs`, `DESCRIBE_CONFIGS`.
pub(crate) fn parse_enum_name<T: Copy>(
    text: &str,
    values: &[T],
    name: fn(T) -> &'static str,
) -> Result<T, String> {
    let normalize = |text: &str| text.trim().replace(['-', '_'], "").to_ascii_lowercase();
    let wanted = normalize(text);
    if let Some(value) = values.iter().copied().find(|value| normalize(name(*value)) == wanted) {
        return Ok(value);
    }

    let names: Vec<&str> = values.iter().copied().map(name).collect();
    Err(format!("'{text}' is not one of {}", names.join(", ")))
}

/// Parses `NAME`, `User:NAME` or `Group:NAME` into a principal with its type.
pub(super) fn principal(text: &str) -> Result<Arc<str>, String> {
    if let Some(group) = text.strip_prefix(GROUP) {
        return match group {
            "" => Err("the group's name is empty".to_owned()),
            "*" => Err("there is no Group:*; use * for all users".to_owned()),
            _ => Ok(text.into()),
        };
    }
    if text.to_ascii_lowercase().starts_with("group:") {
        return Err(format!("write a directory group as Group:NAME, and a user of this name as User:{text}"));
    }

    match text.strip_prefix("User:").unwrap_or(text) {
        "" => Err("the user name is empty".to_owned()),
        name => Ok(format!("User:{name}").into()),
    }
}

pub(super) fn operation(text: &str) -> Result<Operation, String> {
    parse_enum_name(text, Operation::VALUES, Operation::name)
}

pub(super) fn operations(text: &str) -> Result<Arc<[Operation]>, String> {
    text.split(',').map(operation).collect()
}

/// Parses `TYPE:NAME` or `cluster`. The type defaults to `topic`.
pub(super) fn resource(text: &str) -> Result<Resource, String> {
    let (type_name, name) = match text.split_once(':') {
        Some(parts) => parts,
        None if text.eq_ignore_ascii_case("cluster") => (text, CLUSTER),
        None => ("topic", text),
    };
    if name.is_empty() {
        return Err("the resource name is empty".to_owned());
    }

    let resource_type = parse_enum_name(type_name, ResourceType::VALUES, ResourceType::name)?;
    Ok(Resource { resource_type, name: name.to_owned() })
}
