//! PLAIN (RFC 4616): the client sends its password.
//!
//! Verifying a password against a stored credential takes milliseconds. Only one verification runs at a time, so wrong
//! passwords cannot exhaust the CPU, and client addresses are served in turn. A correct password is cached as a keyed
//! hash, so that its user does not queue behind failing attempts next time.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use metadata::access::{Access, Scram, Secret};
use regex::Regex;

use super::{
    AUTHZID_MISMATCH, Authenticated,
    scram::{constant_time_eq, credential, look_up, random_text, salted, sign},
    wrong_password,
};

/// The static users defined in `sasl.jaas.config`, with their passwords.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FixedUsers(BTreeMap<String, Secret>);

impl FixedUsers {
    /// Extracts the `user_NAME="PASSWORD"` options from a JAAS configuration and ignores the rest.
    ///
    /// # Errors
    /// A quote is not closed, or the value contains a Kafka config provider placeholder.
    pub fn parse(line: &str) -> Result<Self, String> {
        let pattern = |text| Regex::new(text).map_err(|error| error.to_string());
        let option = pattern(
            r#"(?s)/\*.*?\*/|//[^\n]*|([^\s=;"']+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\.)*)'|([^\s;"']+))"#,
        )?;
        if option.replace_all(line, "").contains(['"', '\'', '=']) {
            return Err("expected options such as user_NAME=\"PASSWORD\"".to_owned());
        }
        if pattern(r#"\$\{[\w.-]+(:[^}"']*)?\}"#)?.is_match(line) {
            return Err(
                "a config provider placeholder cannot be used as a password; in a TOML file, ${NAME} expands an environment variable".to_owned()
            );
        }
        let escape = pattern(r"\\(.)")?;
        let users = option.captures_iter(line).filter_map(|found| {
            let user = found.get(1)?.as_str().strip_prefix("user_")?;
            let password = escape.replace_all(found.iter().skip(2).flatten().next()?.as_str(), "$1");
            Some((user.to_owned(), Secret(password.as_bytes().to_vec())))
        });
        Ok(Self(users.collect()))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

/// Verifies PLAIN passwords one at a time, and caches the correct ones.
pub(super) struct Passwords {
    key: String,
    /// Caches each user's last correct password. The value is one keyed hash over both that password and the user's
    /// stored credential.
    verified: Mutex<HashMap<Arc<str>, Vec<u8>>>,
    /// Mutexes used as wait queues, for fairness between clients. The `turn` mutex permits one password verification at
    /// a time. Each client address hashes to one queue, and only the head of each queue competes for `turn`.
    lines: [tokio::sync::Mutex<()>; 256],
    line_of: RandomState,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Passwords {
    pub(super) fn new() -> Self {
        Self {
            key: random_text(),
            verified: Mutex::default(),
            lines: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            line_of: RandomState::new(),
            turn: Arc::default(),
        }
    }

    fn verified(&self) -> MutexGuard<'_, HashMap<Arc<str>, Vec<u8>>> {
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Authenticates a client's PLAIN message.
    pub(super) async fn check(
        &self,
        access: &Access,
        fixed: &FixedUsers,
        address: IpAddr,
        message: &str,
    ) -> Result<Authenticated, String> {
        let (user, password) = match message.splitn(4, '\0').collect::<Vec<_>>()[..] {
            [authzid, user, _] if !["", user].contains(&authzid) => return Err(AUTHZID_MISMATCH.to_owned()),
            [_, user, password] if !user.is_empty() && !password.is_empty() => {
                (Arc::<str>::from(user), password.as_bytes().to_vec())
            }
            _ => return Err("a malformed PLAIN message".to_owned()),
        };
        let fixed = fixed.0.get(&*user);
        if fixed.is_some_and(|right| constant_time_eq(&right.0, &password)) {
            return Ok(Authenticated::by_password(user, false));
        }
        // Do the same work for an unknown user, so that timing does not reveal which users exist.
        let usual = access.users.get_min().map_or(Scram::Sha256, |((_, scram), _)| *scram);
        let scram = access.credentials(&user).next().map_or(usual, |(scram, _)| scram);
        let (stored, is_known) = look_up(access, &user, scram);
        let mark = sign(scram, &[&stored.stored_key.0[..], &password].concat(), &self.key);
        if !self.verified().get(&user).is_some_and(|verified| constant_time_eq(verified, &mark)) {
            let _line = self.lines[self.line_of.hash_one(address) as usize % self.lines.len()].lock().await;
            let turn = Arc::clone(&self.turn).lock_owned().await;
            let fits = tokio::task::spawn_blocking(move || {
                let _turn = turn;
                let (salt, iterations) = (&stored.salt.0, stored.iterations);
                let made = credential(scram, &salted(scram, &password, salt, iterations), salt, iterations);
                constant_time_eq(&made.stored_key.0, &stored.stored_key.0)
            });
            if !(fits.await.unwrap_or(false) && is_known) {
                return Err(wrong_password(&user, is_known || fixed.is_some()));
            }
            self.verified().insert(Arc::clone(&user), mark);
        }
        Ok(Authenticated::by_password(user, true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_of_a_jaas_line() {
        let line = r#"a.PlainLoginModule required password="x user_no='1'" user_ann = "a \"b\";//" /* user_old="1" */ user_bob=b;"#;
        let users: Vec<_> = FixedUsers::parse(line).unwrap().0.into_iter().collect();
        assert_eq!(users, [("ann".into(), Secret(r#"a "b";//"#.into())), ("bob".into(), Secret("b".into()))]);
        assert!(FixedUsers::parse(r#"user_ann="open"#).is_err());
    }

    #[test]
    fn only_a_placeholder_is_rejected_as_one() {
        for line in [r#"user_ann="${}""#, r#"user_ann="${ }""#, r#"user_ann="a${b:" user_bob="}""#] {
            assert!(FixedUsers::parse(line).is_ok(), "{line}");
        }
        for line in
            [r#"user_ann="${PASSWORD}""#, r#"user_ann="x${file:/etc/kafka/secrets:ann}""#, "${env:JAAS}"]
        {
            assert!(FixedUsers::parse(line).unwrap_err().contains("placeholder"), "{line}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_jaas_line_is_read_or_rejected(noise in r#"(user_|[a-cé=;"'\\/* \n])*"#, password in "[^\\n\\r]*") {
            let _ = FixedUsers::parse(&noise);
            let quoted = password.replace('\\', r"\\").replace('"', r#"\""#);
            match FixedUsers::parse(&format!(r#"M required user_ann="{quoted}";"#)) {
                Ok(users) => assert_eq!(users.0.into_values().collect::<Vec<_>>(), [Secret(password.into_bytes())]),
                Err(reason) => assert!(password.contains("${") && reason.contains("placeholder"), "{reason}"),
            }
        }

        #[test]
        fn no_message_authenticates_without_users(message in "(\0|ann|=|é|.){0,12}") {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let (passwords, access, fixed) = (Passwords::new(), Access::default(), FixedUsers::default());
            assert!(runtime.block_on(passwords.check(&access, &fixed, [127, 0, 0, 1].into(), &message)).is_err());
        }
    }
}
