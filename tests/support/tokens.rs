//! An issuer of tokens for OAUTHBEARER.

use aws_lc_rs::{
    rand::SystemRandom,
    rsa::{KeySize, PublicKeyComponents},
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, RSA_PKCS1_SHA256, RsaKeyPair},
};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use serde_json::{Value, json};

/// A token issuer's key ID and signing key.
pub(crate) struct Issuer(&'static str, Key);

enum Key {
    Curve(EcdsaKeyPair),
    Rsa(RsaKeyPair),
}

impl Issuer {
    pub(crate) fn new(id: &'static str) -> Self {
        Self(id, Key::Curve(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key")))
    }

    pub(crate) fn rsa(id: &'static str) -> Self {
        Self(id, Key::Rsa(RsaKeyPair::generate(KeySize::Rsa2048).expect("a key")))
    }

    /// The public key as a JWKS document.
    pub(crate) fn keys(&self) -> String {
        let key = match &self.1 {
            Key::Curve(pair) => {
                let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
                json!({"kty": "EC", "crv": "P-256", "kid": self.0, "x": BASE64.encode(x), "y": BASE64.encode(y)})
            }
            Key::Rsa(pair) => {
                let PublicKeyComponents::<Vec<u8>> { n, e } = pair.public_key().into();
                json!({"kty": "RSA", "use": "sig", "kid": self.0, "n": BASE64.encode(n), "e": BASE64.encode(e)})
            }
        };
        json!({"keys": [{"kty": "unknown"}, key]}).to_string()
    }

    pub(crate) fn token(&self, claims: &Value) -> String {
        let algorithm = if matches!(self.1, Key::Rsa(_)) { "RS256" } else { "ES256" };
        let signed = [&json!({"alg": algorithm, "kid": self.0}), claims]
            .map(|part| BASE64.encode(part.to_string()))
            .join(".");
        let (random, message) = (SystemRandom::new(), signed.as_bytes());
        let signature = match &self.1 {
            Key::Curve(pair) => pair.sign(&random, message).expect("a signature").as_ref().to_vec(),
            Key::Rsa(pair) => {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(&RSA_PKCS1_SHA256, &random, message, &mut signature).expect("a signature");
                signature
            }
        };
        format!("{signed}.{}", BASE64.encode(signature))
    }
}
