//! PLAIN (RFC 4616): the client sends its password.
//!
//! To check it against a stored credential takes milliseconds. One blocking thread at a time does that, so wrong passwords cannot use up the
//! processors, and the clients' addresses take turns.
//! A password that was right is recognised the next time by a keyed hash, so its user does not queue behind the wrong ones.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{BuildHasher, RandomState},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use regex::Regex;
use replication::access::{Access, Scram, Secret};

use super::{
    AS_ANOTHER, SignedIn,
    scram::{credential, look_up, random_text, salted, same, sign},
    wrong_password,
};

/// The users that `sasl.jaas.config` names, with their passwords.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FixedUsers(BTreeMap<String, Secret>);

impl FixedUsers {
    /// Takes each option `user_NAME="PASSWORD"` of a JAAS line, and passes over the rest.
    ///
    /// # Errors
    /// A quote is not closed, or a placeholder of Kafka's config providers stands for a password.
    pub fn parse(line: &str) -> Result<Self, String> {
        let pattern = |text| Regex::new(text).map_err(|error| error.to_string());
        let option = pattern(
            r#"(?s)/\*.*?\*/|//[^\n]*|([^\s=;"']+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\.)*)'|([^\s;"']+))"#,
        )?;
        if option.replace_all(line, "").contains(['"', '\'', '=']) {
            return Err("it takes options such as user_NAME=\"PASSWORD\"".to_owned());
        }
        if pattern(r#"\$\{[\w.-]+(:[^}"']*)?\}"#)?.is_match(line) {
            return Err(
                "a placeholder is no password; a TOML file can take ${NAME} from the environment".to_owned()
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
}

/// See the module.
pub(super) struct Passwords {
    key: String,
    /// For each user, the keyed hash of the credential and the password that fitted last.
    fitted: Mutex<HashMap<Arc<str>, Vec<u8>>>,
    /// Each address waits in one of these lines, and the first of each line waits for the turn.
    lines: [tokio::sync::Mutex<()>; 256],
    line_of: RandomState,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Passwords {
    pub(super) fn new() -> Self {
        Self {
            key: random_text(),
            fitted: Mutex::default(),
            lines: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            line_of: RandomState::new(),
            turn: Arc::default(),
        }
    }

    fn fitted(&self) -> MutexGuard<'_, HashMap<Arc<str>, Vec<u8>>> {
        self.fitted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Checks a client's message.
    pub(super) async fn check(
        &self,
        access: &Access,
        fixed: &FixedUsers,
        address: IpAddr,
        message: &str,
    ) -> Result<SignedIn, String> {
        let (user, password) = match message.splitn(4, '\0').collect::<Vec<_>>()[..] {
            [acts_as, user, _] if !["", user].contains(&acts_as) => return Err(AS_ANOTHER.to_owned()),
            [_, user, password] if !user.is_empty() && !password.is_empty() => {
                (Arc::<str>::from(user), password.as_bytes().to_vec())
            }
            _ => return Err("a malformed PLAIN message".to_owned()),
        };
        let fixed = fixed.0.get(&*user);
        if fixed.is_some_and(|right| same(&right.0, &password)) {
            return Ok(SignedIn { user, is_stored: false, expires_ms: None });
        }
        // An unknown user costs as much as one who exists.
        let usual = access.users.get_min().map_or(Scram::Sha256, |((_, scram), _)| *scram);
        let scram = access.credentials(&user).next().map_or(usual, |(scram, _)| scram);
        let (stored, is_known) = look_up(access, &user, scram);
        let mark = sign(scram, &[&stored.stored_key.0[..], &password].concat(), &self.key);
        if !self.fitted().get(&user).is_some_and(|fitted| same(fitted, &mark)) {
            let _line = self.lines[self.line_of.hash_one(address) as usize % self.lines.len()].lock().await;
            let turn = Arc::clone(&self.turn).lock_owned().await;
            let fits = tokio::task::spawn_blocking(move || {
                let _turn = turn;
                let (salt, iterations) = (&stored.salt.0, stored.iterations);
                let made = credential(scram, &salted(scram, &password, salt, iterations), salt, iterations);
                same(&made.stored_key.0, &stored.stored_key.0)
            });
            if !(fits.await.unwrap_or(false) && is_known) {
                return Err(wrong_password(&user, is_known || fixed.is_some()));
            }
            self.fitted().insert(Arc::clone(&user), mark);
        }
        Ok(SignedIn { user, is_stored: true, expires_ms: None })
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
        fn any_jaas_line_is_read_or_refused(noise in r#"(user_|[a-cé=;"'\\/* \n])*"#, password in "[^\\n\\r]*") {
            let _ = FixedUsers::parse(&noise);
            let quoted = password.replace('\\', r"\\").replace('"', r#"\""#);
            match FixedUsers::parse(&format!(r#"M required user_ann="{quoted}";"#)) {
                Ok(users) => assert_eq!(users.0.into_values().collect::<Vec<_>>(), [Secret(password.into_bytes())]),
                Err(why) => assert!(password.contains("${") && why.contains("placeholder"), "{why}"),
            }
        }

        #[test]
        fn no_message_signs_in_without_users(message in "(\0|ann|=|é|.){0,12}") {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let (passwords, access, fixed) = (Passwords::new(), Access::default(), FixedUsers::default());
            assert!(runtime.block_on(passwords.check(&access, &fixed, [127, 0, 0, 1].into(), &message)).is_err());
        }
    }
}
