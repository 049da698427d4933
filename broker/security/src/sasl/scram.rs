//! SCRAM (RFC 5802, RFC 7677), client and server. As in Kafka, names and passwords are not normalized, and there is no
//! channel binding.
//!
//! ```text
//! client   n,,n=USER,r=NONCE                broker   r=NONCE+MORE,s=SALT,i=ITERATIONS
//! client   c=biws,r=NONCE+MORE,p=PROOF      broker   v=SIGNATURE
//! ```
//! An unknown user gets a deterministic fake salt, and fails at the proof step as a wrong password would. SCRAM
//! libraries do not support that, and most lack SHA-512, so only the cryptographic primitives come from a library.

use std::{num::NonZeroU32, ops::RangeInclusive, sync::Arc};

use aws_lc_rs::{constant_time::verify_slices_are_equal, digest, hmac, pbkdf2};
use base64::{Engine, prelude::BASE64_STANDARD as BASE64};
use metadata::access::{Access, Credential, Scram, Secret};

use super::{AUTHZID_MISMATCH, gs2_header, unescape, wrong_password};

/// The allowed range of iteration counts, as in Kafka.
pub const ITERATIONS: RangeInclusive<u32> = 4096..=16_384;
const MALFORMED: &str = "a malformed SCRAM message";

fn algorithms(scram: Scram) -> (hmac::Algorithm, pbkdf2::Algorithm, &'static digest::Algorithm) {
    match scram {
        Scram::Sha256 => (hmac::HMAC_SHA256, pbkdf2::PBKDF2_HMAC_SHA256, &digest::SHA256),
        Scram::Sha512 => (hmac::HMAC_SHA512, pbkdf2::PBKDF2_HMAC_SHA512, &digest::SHA512),
    }
}

pub(super) fn sign(scram: Scram, key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(algorithms(scram).0, key), text.as_bytes()).as_ref().to_vec()
}

fn hash(scram: Scram, bytes: &[u8]) -> Vec<u8> {
    digest::digest(algorithms(scram).2, bytes).as_ref().to_vec()
}

fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter().zip(right).map(|(left, right)| left ^ right).collect()
}

/// Constant-time comparison.
pub(super) fn constant_time_eq(left: &[u8], right: &[u8]) -> bool {
    verify_slices_are_equal(left, right).is_ok()
}

/// Encodes random bytes as 25 base-36 characters, like the salts that Kafka's tools generate.
fn as_text(random: &[u8]) -> String {
    random.iter().take(25).filter_map(|byte| char::from_digit(u32::from(byte % 36), 36)).collect()
}

/// Generates a random string for use as a salt, nonce or key.
///
/// # Panics
/// If the OS random number generator fails.
pub fn random_text() -> String {
    let mut random = [0; 32];
    // Avoid aws-lc's random number generator: its first call takes over 100 ms, which would delay heartbeats between
    // nodes.
    getrandom::fill(&mut random).expect("random numbers from the system");
    as_text(&random)
}

/// Derives the salted password with PBKDF2, which is deliberately slow (milliseconds).
pub fn salted(scram: Scram, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
    let (_, algorithm, digest) = algorithms(scram);
    let mut out = vec![0; digest.output_len()];
    pbkdf2::derive(
        algorithm,
        NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN),
        salt,
        password,
        &mut out,
    );
    out
}

/// Derives the stored credential from a salted password. The caller sets `user_id`.
pub fn credential(scram: Scram, salted: &[u8], salt: &[u8], iterations: u32) -> Credential {
    Credential {
        user_id: 0,
        salt: Secret(salt.to_vec()),
        iterations,
        stored_key: Secret(hash(scram, &sign(scram, salted, "Client Key"))),
        server_key: Secret(sign(scram, salted, "Server Key")),
    }
}

/// Returns the user's credential and whether the user exists. For an unknown user, returns a fake credential that
/// matches no password. Both cases do the same work, so that timing does not reveal which users exist.
pub(super) fn look_up(access: &Access, user: &Arc<str>, scram: Scram) -> (Credential, bool) {
    let key = Secret(vec![0; algorithms(scram).2.output_len()]);
    let decoy = Credential {
        user_id: 0,
        salt: Secret(as_text(&sign(scram, &access.decoy_key.0, user)).into()),
        iterations: access.users.get_min().map_or(*ITERATIONS.start(), |(_, real)| real.iterations),
        stored_key: key.clone(),
        server_key: key,
    };
    let real = access.users.get(&(Arc::clone(user), scram));
    (real.unwrap_or(&decoy).clone(), real.is_some())
}

/// Parses the values of a message's leading attributes, which must have these names in this order.
fn attributes<const N: usize>(message: &str, names: [char; N]) -> Option<[&str; N]> {
    let values = names
        .into_iter()
        .zip(message.split(','))
        .map(|(name, part)| part.strip_prefix(name)?.strip_prefix('='));
    values.collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// The server's state while it waits for the client's proof.
pub struct Challenge {
    scram: Scram,
    user: Arc<str>,
    /// The base64-encoded GS2 header, which the client-final message must repeat.
    header: String,
    nonce: String,
    /// The messages so far, which both sides sign.
    transcript: String,
}

impl Challenge {
    /// Processes the client-first message and returns the server-first message.
    pub(super) fn new(
        access: &Access,
        scram: Scram,
        first: &str,
        own_nonce: &str,
    ) -> Result<(String, Self), String> {
        let (authzid, bare) = gs2_header(first).ok_or(MALFORMED)?;
        let [user, nonce] =
            attributes(bare, ['n', 'r']).filter(|[_, nonce]| !nonce.is_empty()).ok_or(MALFORMED)?;
        let user: Arc<str> = unescape(user).ok_or(MALFORMED)?.into();
        if authzid.is_some_and(|other| *other != *user) {
            return Err(AUTHZID_MISMATCH.to_owned());
        }
        let (Credential { salt, iterations, .. }, _) = look_up(access, &user, scram);
        let nonce = [nonce, own_nonce].concat();
        let response = ["r=", &nonce, ",s=", &BASE64.encode(salt.0), ",i=", &iterations.to_string()].concat();
        let (header, transcript) =
            (BASE64.encode(&first[..first.len() - bare.len()]), [bare, &response].join(","));
        Ok((response, Self { scram, user, header, nonce, transcript }))
    }

    /// Verifies the client-final message. Returns the server-final message and the user name.
    pub(super) fn check(self, access: &Access, last: &str) -> Result<(String, Arc<str>), String> {
        let (signed, proof) = last.rsplit_once(",p=").ok_or(MALFORMED)?;
        let [header, nonce] = attributes(signed, ['c', 'r']).ok_or(MALFORMED)?;
        // librdkafka before 2.6.1 prepends its client nonce a second time.
        if header != self.header || !nonce.ends_with(&self.nonce) {
            return Err("the proof belongs to another SCRAM exchange".to_owned());
        }
        let proof = BASE64.decode(proof).map_err(|_| MALFORMED)?;
        let (Credential { stored_key, server_key, .. }, is_known) = look_up(access, &self.user, self.scram);
        let transcript = [&*self.transcript, signed].join(",");
        let client_key = xor(&proof, &sign(self.scram, &stored_key.0, &transcript));
        let is_proven = constant_time_eq(&hash(self.scram, &client_key), &stored_key.0)
            && proof.len() == client_key.len()
            && is_known;
        if !is_proven {
            return Err(wrong_password(&self.user, is_known));
        }

        let server_signature = sign(self.scram, &server_key.0, &transcript);
        Ok((format!("v={}", BASE64.encode(server_signature)), self.user))
    }
}

/// Builds the client-first message.
pub fn first_message(user: &str, nonce: &str) -> String {
    format!("n,,n={},r={nonce}", user.replace('=', "=3D").replace(',', "=2C"))
}

/// Builds the client-final message, and the server-final message to expect in reply.
///
/// # Errors
/// The broker's challenge is malformed, belongs to another exchange, or asks for too few or too many iterations.
pub fn last_message(
    scram: Scram,
    password: &[u8],
    first: &str,
    challenge: &str,
) -> Result<(String, String), String> {
    let (_, bare) = gs2_header(first).ok_or(MALFORMED)?;
    let [_, own_nonce] = attributes(bare, ['n', 'r']).ok_or(MALFORMED)?;
    let parts = attributes(challenge, ['r', 's', 'i']).filter(|[nonce, ..]| nonce.starts_with(own_nonce));
    let [nonce, salt, iterations] = parts.ok_or(MALFORMED)?;
    let salt = BASE64.decode(salt).map_err(|_| MALFORMED)?;
    let iterations = iterations.parse().ok().filter(|count| ITERATIONS.contains(count));
    let iterations =
        iterations.ok_or_else(|| format!("the broker asks for iterations outside of {ITERATIONS:?}"))?;
    let salted = salted(scram, password, &salt, iterations);
    let Credential { stored_key, server_key, .. } = credential(scram, &salted, &salt, iterations);
    let signed = format!("c=biws,r={nonce}");
    let transcript = format!("{bare},{challenge},{signed}");
    let proof = xor(&sign(scram, &salted, "Client Key"), &sign(scram, &stored_key.0, &transcript));
    let signature = sign(scram, &server_key.0, &transcript);
    Ok((format!("{signed},p={}", BASE64.encode(proof)), format!("v={}", BASE64.encode(signature))))
}

/// Fuzz target. The input is the two client messages, one per line. No users exist, so authentication must always fail.
pub fn fuzz(input: &[u8]) {
    let (text, access) = (String::from_utf8_lossy(input), Access::default());
    let (first, last) = text.split_once('\n').unwrap_or((&text, ""));
    if let Ok((_, challenge)) = Challenge::new(&access, Scram::Sha256, first, "b") {
        assert!(challenge.check(&access, last).is_err());
    }
}

#[cfg(test)]
mod tests {
    use metadata::access::AccessChange;
    use proptest::prelude::*;

    use super::*;

    // The example of RFC 7677, section 3.
    const SHA: Scram = Scram::Sha256;
    const FIRST: &str = "n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
    const NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const LAST: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
    const SIGNATURE: &str = "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=";

    fn access() -> Access {
        let salt = BASE64.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let credential = credential(SHA, &salted(SHA, b"pencil", &salt, 4096), &salt, 4096);
        let mut access = Access::default();
        access.apply(AccessChange::Credential("user".into(), SHA, Some(credential)));
        access
    }

    fn exchange(first: &str, nonce: &str, last: &str) -> Result<String, String> {
        let access = access();
        Ok(Challenge::new(&access, SHA, first, nonce)?.1.check(&access, last)?.0)
    }

    #[test]
    fn both_sides_follow_the_rfc() {
        let challenge = |first| Challenge::new(&access(), SHA, first, NONCE).unwrap().0;
        assert_eq!(
            last_message(SHA, b"pencil", FIRST, &challenge(FIRST)),
            Ok((LAST.into(), SIGNATURE.into()))
        );
        assert_eq!(exchange(FIRST, NONCE, LAST).unwrap(), SIGNATURE);
        assert!(exchange(FIRST, "another", LAST).unwrap_err().contains("another SCRAM exchange"));
        assert_eq!(exchange("n,a=root,n=user,r=x", NONCE, LAST).unwrap_err(), AUTHZID_MISMATCH);
        for iterations in ["1", "2147483648"] {
            assert!(
                last_message(SHA, b"pencil", FIRST, &challenge(FIRST).replace("4096", iterations)).is_err()
            );
        }
        assert_eq!(challenge("n,,n=nobody,r=x"), challenge("n,,n=nobody,r=x"));
        assert_ne!(challenge("n,,n=nobody,r=x"), challenge("n,,n=else,r=x"));
    }

    proptest! {
        #[test]
        fn tampered_messages_are_rejected(at in 0..FIRST.len() + LAST.len(), new in "[,=anrpc\u{e9}\\x00]{0,3}") {
            let (mut first, mut last) = (FIRST.to_owned(), LAST.to_owned());
            match at.checked_sub(FIRST.len()) {
                None => first.replace_range(at..=at, &new),
                Some(at) => last.replace_range(at..=at, &new),
            }
            prop_assert_eq!(exchange(&first, NONCE, &last).is_ok(), first == FIRST && last == LAST);
        }
    }
}
