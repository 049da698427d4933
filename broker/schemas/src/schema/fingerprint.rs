//! Fingerprints, by which the registry recognizes a schema that it has stored already.
//!
//! A fingerprint is normally one digest of the schema's format, references and normalized text.
//!
//! Protobuf records name their message by its position, the *message indexes*. If a map or a group stands beside a
//! nested message, the same schema has *spellings* that differ only in those positions. Its fingerprint is then
//! `iSHARED-OWN`: a digest without the positions, which all spellings share, and a digest with them.

use aws_lc_rs::digest::{Context, SHA256};

use super::{Parsed, Schema};

/// Begins a fingerprint that depends on message indexes. Older releases stored one fingerprint for all spellings,
/// without this prefix.
pub(crate) const INDEXED_PREFIX: &str = "i";
/// A digest is SHA-256, truncated to this length.
const DIGEST_BYTES: usize = 20;

/// The part of a fingerprint that all spellings of a Protobuf schema share. `None` if their indexes cannot differ.
pub(crate) fn without_indexes(fingerprint: &str) -> Option<&str> {
    let (shared, _) = fingerprint.strip_prefix(INDEXED_PREFIX)?.split_once('-')?;
    Some(shared)
}

impl Schema {
    /// Returns text that is equal for schemas that differ only in layout, comments, the order of JSON keys or whether
    /// names are qualified. Docs, defaults and options count as differences.
    pub(crate) fn fingerprint(&self) -> String {
        match &self.parsed {
            Parsed::Avro(avro) => self.digest(&avro.identity()),
            Parsed::Json(json) => self.digest(&json.identity),
            Parsed::Protobuf(protobuf) if protobuf.has_mixed_level() => {
                let shared = self.digest(&protobuf.identity_without_indexes());
                format!("{INDEXED_PREFIX}{shared}-{}", self.digest(&protobuf.identity()))
            }
            Parsed::Protobuf(protobuf) => self.digest(&protobuf.identity()),
        }
    }

    /// Hashes the format, the references and `identity`, and returns hexadecimal digits.
    fn digest(&self, identity: &str) -> String {
        let mut references: Vec<_> = self.source.references.iter().collect();
        references.sort();
        references.dedup();

        let mut hash = Context::new(&SHA256);
        hash.update(serde_json::json!([self.format(), references]).to_string().as_bytes());
        hash.update(identity.as_bytes());
        hash.finish().as_ref()[..DIGEST_BYTES].iter().map(|byte| format!("{byte:02x}")).collect()
    }
}
