//! The rules for the bodies and attributes of messages, and their checksums, which SDKs verify.

use std::collections::BTreeMap;

use alluvium_formats::{
    records::json::{decode_base64, encode_base64},
    sqs::{Attribute, Attributes},
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    error::{Kind, Result},
    signature::hex,
};

const MAX_ATTRIBUTES: usize = 10;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct GivenAttribute {
    data_type: Option<String>,
    string_value: Option<String>,
    binary_value: Option<String>,
}

impl GivenAttribute {
    pub(crate) fn size(&self) -> usize {
        let binary = self.binary_value.as_ref().map_or(0, |it| it.trim_end_matches('=').len() * 3 / 4);
        [&self.data_type, &self.string_value].into_iter().flatten().map(String::len).sum::<usize>() + binary
    }
}

/// SQS allows the characters of XML.
pub(crate) fn check_characters(what: &str, text: &str) -> Result<()> {
    match text
        .chars()
        .find(|it| matches!(it, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\u{fffe}' | '\u{ffff}'))
    {
        Some(found) => Err(Kind::InvalidMessageContents
            .because(format!("Invalid binary character '#x{:X}' was found in {what}.", u32::from(found)))),
        None => Ok(()),
    }
}

fn is_attribute_name(name: &str) -> bool {
    let is_reserved = ["aws.", "amazon."]
        .iter()
        .any(|it| name.get(..it.len()).is_some_and(|start| start.eq_ignore_ascii_case(it)));
    name.len() <= 256
        && !is_reserved
        && name.split('.').all(|part| {
            !part.is_empty() && part.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
        })
}

pub(crate) fn attributes(given: Option<BTreeMap<String, GivenAttribute>>) -> Result<Attributes> {
    let given = given.unwrap_or_default();
    if given.len() > MAX_ATTRIBUTES {
        let message = format!(
            "Number of message attributes [{}] exceeds the allowed maximum [{MAX_ATTRIBUTES}].",
            given.len()
        );
        return Err(Kind::InvalidParameterValue.because(message));
    }
    given.into_iter().map(|(name, given)| attribute(&name, given).map(|it| (name, it))).collect()
}

fn attribute(name: &str, given: GivenAttribute) -> Result<Attribute> {
    let invalid = |reason: &str| {
        Kind::InvalidParameterValue.because(format!("The message attribute '{name:.256}' {reason}."))
    };
    if !is_attribute_name(name) {
        return Err(invalid(
            "has an invalid name: it may have 256 letters, digits, hyphens, underscores and single inner periods, and not begin with 'AWS.' or 'Amazon.'",
        ));
    }
    let data_type = given.data_type.filter(|it| it.len() <= 256).unwrap_or_default();
    let text = given.string_value.unwrap_or_default();
    check_characters("a message attribute", &data_type)
        .and_then(|()| check_characters("a message attribute", &text))?;
    let is_number = || text.parse::<f64>().is_ok_and(f64::is_finite);
    let value = match data_type.split('.').next() {
        Some("Number") if !is_number() => return Err(invalid("has a value that is not a number")),
        Some("String" | "Number") => text.into_bytes(),
        Some("Binary") => decode_base64(&given.binary_value.unwrap_or_default())
            .ok_or_else(|| invalid("has a value that is not base64"))?,
        _ => {
            return Err(invalid(
                "has an invalid message attribute type, the set of supported type prefixes is Binary, Number, and String",
            ));
        }
    };
    if value.is_empty() {
        Err(invalid("must contain a non-empty value of its type"))
    } else {
        Ok(Attribute { data_type, value: value.into() })
    }
}

pub(crate) fn md5_of(bytes: &[u8]) -> String {
    hex(&md5::compute(bytes).0)
}

pub(crate) fn md5_of_attributes(attributes: &Attributes) -> String {
    let mut encoded = Vec::new();
    for (name, attribute) in attributes {
        let transport = [1 + u8::from(attribute.is_binary())];
        for (prefix, part) in [
            (&[][..], name.as_bytes()),
            (&[], attribute.data_type.as_bytes()),
            (&transport, &attribute.value),
        ] {
            encoded.extend([prefix, &(part.len() as u32).to_be_bytes(), part].into_iter().flatten());
        }
    }
    md5_of(&encoded)
}

pub(crate) fn to_json(attributes: Attributes) -> Value {
    let value = |attribute: Attribute| {
        if attribute.is_binary() {
            json!({"DataType": attribute.data_type, "BinaryValue": encode_base64(&attribute.value)})
        } else {
            json!({"DataType": attribute.data_type, "StringValue": String::from_utf8_lossy(&attribute.value)})
        }
    };
    attributes.into_iter().map(|(name, it)| (name, value(it))).collect()
}
