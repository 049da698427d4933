//! Maps a client certificate to a user name: formats its subject as Java does (RFC 2253), then applies
//! `ssl.principal.mapping.rules` (KIP-371).

use regex::Regex;
use x509_cert::{
    Certificate,
    attr::AttributeTypeAndValue,
    der::{Decode, Encode, Tag, Tagged},
};

/// The attribute OIDs that have a keyword. Other attributes are written as the OID with a hex-encoded value.
const KEYWORDS: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// Principal mapping rules. The first rule that matches the whole subject applies.
#[derive(Clone, Debug, Default)]
pub struct MappingRules(Vec<Rule>);

#[derive(Clone, Debug)]
struct Rule {
    pattern: Regex,
    replacement: String,
    case: fn(&str) -> String,
}

impl MappingRules {
    /// Reads `RULE:pattern/replacement/[LU]` and `DEFAULT`, separated by commas.
    ///
    /// # Errors
    /// A rule or its pattern is malformed.
    pub fn parse(mut text: &str) -> Result<Self, String> {
        let regex = |text: &str| Regex::new(text).map_err(|error| format!("the pattern {text}: {error}"));
        let rule = regex(r"^\s*(?:DEFAULT|RULE:((?:\\.|[^\\/])*)/((?:\\.|[^\\/])*)/([LU]?))\s*(?:,|$)")?;
        let special = regex(r"\\(.)|\$(\d)")?;
        let mut rules = Vec::new();
        while !text.is_empty() {
            let found = rule
                .captures(text)
                .ok_or_else(|| format!("'{text}' is neither RULE:pattern/replacement/ nor DEFAULT"))?;
            let part = |at, default| found.get(at).map_or(default, |part| part.as_str());
            // Translate Java's replacement syntax: in Java, `$1x` is group 1 followed by `x`, and backslash is the
            // escape character.
            let replacement =
                special.replace_all(part(2, "$0"), |it: &regex::Captures<'_>| match it.get(1) {
                    Some(escaped) => escaped.as_str().replace('$', "$$"),
                    None => format!("${{{}}}", &it[2]),
                });
            let case: fn(&str) -> String = match part(3, "") {
                "L" => str::to_lowercase,
                "U" => str::to_uppercase,
                _ => str::to_owned,
            };
            let pattern = part(1, "(?s).*");
            let pattern = alluvium_formats::patterns::whole(pattern)
                .map_err(|reason| format!("the pattern {pattern}: {reason}"))?;
            rules.push(Rule { pattern, replacement: replacement.into_owned(), case });
            text = &text[found[0].len()..];
        }
        Ok(Self(rules))
    }

    /// Returns the user name for a DER-encoded certificate.
    pub fn user(&self, certificate: &[u8]) -> Result<String, String> {
        let certificate = Certificate::from_der(certificate)
            .map_err(|error| format!("the client's certificate: {error}"))?;
        let parts = certificate.tbs_certificate().subject().iter_rdn();
        let mut parts: Vec<_> =
            parts.map(|part| part.iter().map(attribute).collect::<Vec<_>>().join("+")).collect();
        parts.reverse();
        let subject = parts.join(",");
        self.apply(&subject).ok_or_else(|| format!("none of ssl.principal.mapping.rules matches {subject:?}"))
    }

    fn apply(&self, subject: &str) -> Option<String> {
        let rule = self.0.iter().find(|rule| rule.pattern.is_match(subject))?;
        Some((rule.case)(&rule.pattern.replace(subject, &rule.replacement)))
    }
}

fn attribute(attribute: &AttributeTypeAndValue) -> String {
    let number = attribute.oid.to_string();
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == number).map(|(_, keyword)| *keyword);
    let is_text = matches!(
        attribute.value.tag(),
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::TeletexString
    );
    let mut out = format!("{}=", keyword.unwrap_or(&number));
    match str::from_utf8(attribute.value.value()) {
        Ok(text) if is_text && keyword.is_some() => {
            let inner = text.len() - text.trim_start_matches(' ').len()..text.trim_end_matches(' ').len();
            for (at, c) in text.char_indices() {
                out.extend((",=+<>#;\"\\".contains(c) || !inner.contains(&at)).then_some('\\'));
                out.push(c);
            }
        }
        _ => {
            out.push('#');
            out.extend(attribute.value.to_der().unwrap_or_default().iter().map(|byte| format!("{byte:02x}")));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

    use super::*;

    #[test]
    fn subjects_become_users() {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 5]), "7");
        params.distinguished_name.push(DnType::OrganizationName, "Shop, Inc. ");
        params.distinguished_name.push(DnType::CommonName, "Ann");
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let user = |rules| MappingRules::parse(rules)?.user(certificate.der());
        assert_eq!(user("DEFAULT").unwrap(), r"CN=Ann,O=Shop\, Inc.\ ,2.5.4.5=#0c0137");
        assert_eq!(
            user(r"RULE:CN=Ann/no/, RULE:^CN=(.*?),O=(\w{1,9}).*$/$1_at\/$2/L, DEFAULT").unwrap(),
            "ann_at/shop"
        );
        assert_eq!(user("RULE:CN=([^,]*).*/$1/U").unwrap(), "ANN");
        for (rules, reason) in [("RULE:x/y/", "none of"), ("RULE:(/y/", "the pattern"), ("RULE:x", "neither")]
        {
            assert!(user(rules).unwrap_err().contains(reason), "{rules}");
        }
    }

    proptest! {
        #[test]
        fn any_rule_is_rejected_or_falls_through_to_default(rule in r"[a/\\$1(),.*L\u{e9}]{0,12}") {
            if let Ok(rules) = MappingRules::parse(&format!("RULE:{rule}/,DEFAULT")) {
                prop_assert!(rules.apply("CN=a").is_some());
            }
        }
    }
}
