//! Reads a token's directory groups. A list is taken whole or not at all, because a missing group could be one that is denied.

use serde_json::Value;

use crate::groups::{DirectoryGroups, MAX_GROUPS, MAX_TEXT_BYTES};

/// `claim` is a name, or a JSON pointer if it begins with a slash.
pub(super) fn read(claims: &Value, claim: &str) -> Result<DirectoryGroups, String> {
    let value = if claim.starts_with('/') { claims.pointer(claim) } else { claims.get(claim) };
    let top_name = claim.strip_prefix('/').map_or(claim, |path| path.split('/').next().unwrap_or(path));
    // Entra ID has these two ways of saying that the groups did not fit.
    let is_left_out =
        claims["_claim_names"].get(top_name).is_some() || (value.is_none() && claims["hasgroups"] == true);
    if is_left_out {
        return Err(format!(
            "the provider has left the claim '{claim}' out of the token, because the user has too many groups: let it \
             send only those that are assigned to this application"
        ));
    }

    let wrong_type = || format!("the token's claim '{claim}' is neither a string nor an array of strings");
    let names: Vec<&str> = match value {
        None | Some(Value::Null) => Vec::new(),
        Some(Value::String(name)) => vec![name],
        Some(Value::Array(names)) => {
            names.iter().map(Value::as_str).collect::<Option<_>>().ok_or_else(wrong_type)?
        }
        Some(_) => return Err(wrong_type()),
    };
    if names.len() > MAX_GROUPS {
        return Err(format!(
            "the token's claim '{claim}' has {} groups, and the limit is {MAX_GROUPS}",
            names.len()
        ));
    }

    let groups = DirectoryGroups::new(names);
    let bytes = groups.to_string().len();
    if bytes > MAX_TEXT_BYTES {
        return Err(format!(
            "the token's claim '{claim}' has {bytes} bytes, and the limit is {MAX_TEXT_BYTES}"
        ));
    }
    Ok(groups)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_claim_is_a_list_or_one_name_and_may_be_nested() {
        for (claims, claim, expected) in [
            (json!({"groups": ["b", "a", "b"]}), "groups", "a,b"),
            (json!({"groups": "a,b"}), "groups", "a%2Cb"),
            (json!({"other": ["a"]}), "groups", ""),
            (json!({"realm_access": {"roles": ["a"]}}), "/realm_access/roles", "a"),
            (json!({"https://example.com/groups": ["a"]}), "https://example.com/groups", "a"),
        ] {
            assert_eq!(read(&claims, claim).unwrap().to_string(), expected, "{claims}");
        }
    }

    #[test]
    fn a_claim_that_cannot_be_taken_whole_is_rejected() {
        for (claims, reason) in [
            (json!({"groups": ["a", 1]}), "neither"),
            (json!({"groups": {"a": true}}), "neither"),
            (json!({"groups": vec!["a"; 257]}), "257 groups"),
            (json!({"groups": "a".repeat(16_385)}), "16385 bytes"),
            (json!({"_claim_names": {"groups": "src1"}}), "too many groups"),
            (json!({"hasgroups": true}), "too many groups"),
        ] {
            assert!(read(&claims, "groups").unwrap_err().contains(reason), "{reason}");
        }
    }
}
