//! An issuer of tokens for OAUTHBEARER.

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use serde_json::{Value, json};

/// A new key with this id.
pub(crate) struct Issuer(&'static str, EcdsaKeyPair);

impl Issuer {
    pub(crate) fn new(id: &'static str) -> Self {
        Self(id, EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key"))
    }

    /// The JWKS.
    pub(crate) fn keys(&self) -> String {
        let (x, y) = self.1.public_key().as_ref()[1..].split_at(32);
        let key =
            json!({"kty": "EC", "crv": "P-256", "kid": self.0, "x": BASE64.encode(x), "y": BASE64.encode(y)});
        json!({"keys": [{"kty": "unknown"}, key]}).to_string()
    }

    pub(crate) fn token(&self, claims: &Value) -> String {
        let signed = [&json!({"alg": "ES256", "kid": self.0}), claims]
            .map(|part| BASE64.encode(part.to_string()))
            .join(".");
        format!(
            "{signed}.{}",
            BASE64.encode(self.1.sign(&SystemRandom::new(), signed.as_bytes()).expect("a signature"))
        )
    }
}
