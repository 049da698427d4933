//! Checks the bodies and attributes of messages, and converts attributes from and to JSON.

use std::collections::BTreeMap;

use alluvium_formats::{
    records::json::{decode_base64, encode_base64},
    sqs::{Attribute, Attributes},
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    batch::is_name_character,
    error::{Kind, Result},
};

const MAX_ATTRIBUTES: usize = 10;
const MAX_ATTRIBUTE_NAME_BYTES: usize = 256;
const MAX_DATA_TYPE_BYTES: usize = 256;
/// No attribute's name may begin with one of these, in any case.
const RESERVED_PREFIXES: [&str; 2] = ["aws.", "amazon."];

/// A message attribute as a client sends it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct GivenAttribute {
    data_type: Option<String>,
    string_value: Option<String>,
    /// In base64.
    binary_value: Option<String>,
}

impl GivenAttribute {
    /// The bytes that count against the size limit of a message. A binary value counts as decoded.
    pub(crate) fn size(&self) -> usize {
        let type_bytes = self.data_type.as_ref().map_or(0, String::len);
        let string_bytes = self.string_value.as_ref().map_or(0, String::len);
        let base64_bytes = self.binary_value.as_ref().map_or(0, |base64| base64.trim_end_matches('=').len());
        type_bytes + string_bytes + base64_bytes * 3 / 4
    }
}

/// Fails if `text` has a character that XML does not allow, as SQS does. `what` names the text in the error.
pub(crate) fn check_characters(what: &str, text: &str) -> Result<()> {
    let Some(forbidden) = text.chars().find(|&character| is_forbidden_in_xml(character)) else {
        return Ok(());
    };

    let message = format!("Invalid binary character '#x{:X}' was found in {what}.", u32::from(forbidden));
    Err(Kind::InvalidMessageContents.because(message))
}

/// Checks and decodes the attributes of a message.
pub(crate) fn parse_attributes(given: Option<BTreeMap<String, GivenAttribute>>) -> Result<Attributes> {
    let given = given.unwrap_or_default();
    if given.len() > MAX_ATTRIBUTES {
        let message = format!(
            "Number of message attributes [{}] exceeds the allowed maximum [{MAX_ATTRIBUTES}].",
            given.len()
        );
        return Err(Kind::InvalidParameterValue.because(message));
    }

    let mut attributes = Attributes::new();
    for (name, attribute) in given {
        let attribute = parse_attribute(&name, attribute)?;
        attributes.insert(name, attribute);
    }
    Ok(attributes)
}

pub(crate) fn attributes_to_json(attributes: Attributes) -> Value {
    attributes.into_iter().map(|(name, attribute)| (name, attribute_to_json(&attribute))).collect()
}

fn attribute_to_json(attribute: &Attribute) -> Value {
    if attribute.is_binary() {
        json!({"DataType": attribute.data_type, "BinaryValue": encode_base64(&attribute.value)})
    } else {
        json!({"DataType": attribute.data_type, "StringValue": String::from_utf8_lossy(&attribute.value)})
    }
}

fn parse_attribute(name: &str, given: GivenAttribute) -> Result<Attribute> {
    let invalid = |reason: &str| {
        Kind::InvalidParameterValue.because(format!("The message attribute '{name:.256}' {reason}."))
    };
    if !is_valid_attribute_name(name) {
        return Err(invalid(
            "has an invalid name: it may have 256 letters, digits, hyphens, underscores and single inner periods, \
             and not begin with 'AWS.' or 'Amazon.'",
        ));
    }

    // A type that is too long is rejected like a missing one.
    let data_type =
        given.data_type.filter(|data_type| data_type.len() <= MAX_DATA_TYPE_BYTES).unwrap_or_default();
    let text = given.string_value.unwrap_or_default();
    check_characters("a message attribute", &data_type)?;
    check_characters("a message attribute", &text)?;

    // A period and a custom label may follow the type.
    let value = match data_type.split('.').next() {
        Some("String") => text.into_bytes(),
        Some("Number") => {
            if !text.parse::<f64>().is_ok_and(f64::is_finite) {
                return Err(invalid("has a value that is not a number"));
            }
            text.into_bytes()
        }
        Some("Binary") => {
            let base64 = given.binary_value.unwrap_or_default();
            decode_base64(&base64).ok_or_else(|| invalid("has a value that is not base64"))?
        }
        _ => {
            return Err(invalid(
                "has an invalid message attribute type, the set of supported type prefixes is Binary, Number, \
                 and String",
            ));
        }
    };
    if value.is_empty() {
        return Err(invalid("must contain a non-empty value of its type"));
    }

    Ok(Attribute { data_type, value: value.into() })
}

fn is_valid_attribute_name(name: &str) -> bool {
    let has_prefix =
        |prefix: &str| name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix));
    let is_valid_part = |part: &str| !part.is_empty() && part.bytes().all(is_name_character);

    name.len() <= MAX_ATTRIBUTE_NAME_BYTES
        && !RESERVED_PREFIXES.into_iter().any(has_prefix)
        && name.split('.').all(is_valid_part)
}

fn is_forbidden_in_xml(character: char) -> bool {
    matches!(character, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}')
}
