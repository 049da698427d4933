//! The setting `secure`, which stands for the settings that authenticate and authorize every client.

use std::{fs, os::unix::fs::PermissionsExt};

use alluvium_formats::text_input::decode_text;
use metadata::access::Secret;

use super::{
    Config, ConfigError, ListenerOverrides, Origin, Values,
    error::invalid,
    listeners::{parse_endpoint, protocols},
};

/// The name of the super user that `secure` creates.
pub const ADMIN: &str = "admin";

const SECURE: &str = "secure";
const PASSWORD: &str = "admin.password";
const PASSWORD_FILE: &str = "admin.password.file";
pub(super) const ORIGIN: Origin = Origin::Flag("--secure");

fn is_on(values: &Values) -> bool {
    values[SECURE].0.eq_ignore_ascii_case("true")
}

/// Rewrites the settings that `secure` stands for, so that they show what is in effect. A second call changes nothing.
pub(super) fn apply(values: &mut Values, listener_overrides: &ListenerOverrides) {
    if !is_on(values) {
        return;
    }

    if values["authorizer.class.name"].0.is_empty() {
        values.insert("authorizer.class.name", ("StandardAuthorizer".to_owned(), ORIGIN));
    }
    if values["http.bind"].1 == Origin::Default {
        values.insert("http.bind", ("listener".to_owned(), ORIGIN));
    }

    let admin = format!("User:{ADMIN}");
    let mut super_users: Vec<&str> =
        values["super.users"].0.split(';').map(str::trim).filter(|user| !user.is_empty()).collect();
    if !super_users.contains(&admin.as_str()) {
        super_users.push(&admin);
        let super_users = super_users.join(";");
        values.insert("super.users", (super_users, ORIGIN));
    }

    if let Some(map) = authenticating_protocols(values, listener_overrides) {
        values.insert("listener.security.protocol.map", (map, ORIGIN));
    }
}

/// A `listener.security.protocol.map` in which every listener authenticates its clients. The listeners keep their names,
/// which other settings and other nodes refer to. `None` if the listeners are invalid, which is reported later.
fn authenticating_protocols(values: &Values, listener_overrides: &ListenerOverrides) -> Option<String> {
    let protocols = protocols(values).ok()?;

    let mut entries = Vec::new();
    for endpoint in values["listeners"].0.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let (name, ..) = parse_endpoint(endpoint).ok()?;
        let value_of = |setting: &str| {
            let own = listener_overrides.get(&name).and_then(|own| own.get(setting));
            own.unwrap_or(&values[setting]).0.as_str()
        };

        let protocol = match protocols.get(&name).map_or("PLAINTEXT", String::as_str) {
            "PLAINTEXT" if value_of("ssl.keystore.location").is_empty() => "SASL_PLAINTEXT",
            "SSL" if value_of("ssl.client.auth") == "required" => "SSL",
            "PLAINTEXT" | "SSL" => "SASL_SSL",
            with_sasl => with_sasl,
        };
        entries.push(format!("{name}:{protocol}"));
    }
    Some(entries.join(","))
}

/// A password without `secure` is rejected, because its owner would believe that the broker is secured.
pub(super) fn contradiction(values: &Values) -> Option<ConfigError> {
    let given: Vec<&str> =
        [PASSWORD, PASSWORD_FILE].into_iter().filter(|name| !values[name].0.is_empty()).collect();

    let reason = match given[..] {
        [_, _] => "admin.password is set too: remove one of them",
        [_] if !is_on(values) => "this needs --secure, or secure=true",
        _ => return None,
    };
    let name = given[given.len() - 1];
    Some(invalid(values, name, &values[name].0, reason.to_owned()))
}

impl Config {
    /// `secure`.
    pub fn is_secure(&self) -> bool {
        is_on(&self.values)
    }

    /// Whether a source says `secure=false`, as opposed to leaving the setting out.
    pub fn is_explicitly_insecure(&self) -> bool {
        !self.is_secure() && self.values[SECURE].1 != Origin::Default
    }

    /// `admin.password`, or the line in `admin.password.file`.
    ///
    /// # Errors
    /// The file cannot be read, or does not have exactly one line.
    pub fn admin_password(&self) -> Result<Option<Secret>, ConfigError> {
        let path = &self.values[PASSWORD_FILE].0;
        if path.is_empty() {
            let password = &self.values[PASSWORD].0;
            return Ok((!password.is_empty()).then(|| Secret(password.clone().into_bytes())));
        }

        let reject = |reason: String| invalid(&self.values, PASSWORD_FILE, path, reason);
        let bytes = fs::read(path).map_err(|error| reject(error.to_string()))?;
        let text = decode_text(&bytes).map_err(reject)?;

        let password = text.trim_end_matches(['\r', '\n']);
        if password.is_empty() || password.contains(['\r', '\n']) {
            return Err(reject("expected a file with one line, the password".to_owned()));
        }
        Ok(Some(Secret(password.as_bytes().to_vec())))
    }

    pub(super) fn exposed_password_file(&self) -> Option<String> {
        let path = &self.values[PASSWORD_FILE].0;
        let mode = fs::metadata(path).ok()?.permissions().mode();
        (mode & 0o004 != 0).then(|| {
            format!("{PASSWORD_FILE}: all users of this machine can read {path}: run chmod 600 {path}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secured(more: &[(&str, &str)]) -> Config {
        Config::with(&[&[(SECURE, "true")], more].concat()).unwrap()
    }

    #[test]
    fn no_listener_is_left_without_authentication() {
        let listeners = ("listeners", "PLAINTEXT://:1,SSL://:2,OUTSIDE://:3,SASL_PLAINTEXT://:4");
        let certificates = ("certs.dir", "certs");
        for (more, expected) in [
            (vec![], "PLAINTEXT:SASL_PLAINTEXT"),
            (vec![("listener.name.plaintext.ssl.keystore.location", "a.pem")], "PLAINTEXT:SASL_SSL"),
            (
                vec![listeners, certificates],
                "PLAINTEXT:SASL_SSL,SSL:SASL_SSL,OUTSIDE:SASL_SSL,SASL_PLAINTEXT:SASL_PLAINTEXT",
            ),
            (vec![("listeners", "SSL://:2"), certificates, ("ssl.client.auth", "required")], "SSL:SSL"),
        ] {
            let config = secured(&more);
            assert_eq!(config.values["listener.security.protocol.map"].0, expected);
            assert!(config.listeners.iter().all(|listener| !listener.security.is_open()));

            let again = config.clone().change(&[], &Origin::Set).unwrap();
            assert_eq!(again.values, config.values);
        }
    }

    #[test]
    fn other_super_users_and_a_closed_http_port_are_kept() {
        assert!(secured(&[]).serves_http_by_default());

        let config = secured(&[("super.users", "User:ops"), ("http.bind", "loopback")]);
        assert_eq!(config.values["super.users"].0, "User:ops;User:admin");
        assert!(!config.serves_http_by_default());
    }

    #[test]
    fn a_password_needs_secure_and_is_never_quoted() {
        let error = Config::with(&[(PASSWORD, "hunter2")]).unwrap_err().to_string();
        assert!(error.contains("needs --secure") && !error.contains("hunter2"), "{error}");
    }

    #[test]
    fn a_password_file_is_read_as_editors_save_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let config = secured(&[(PASSWORD_FILE, file.path().to_str().unwrap())]);

        #[expect(clippy::little_endian_bytes, reason = "Windows saves UTF-16 this way")]
        let utf16: Vec<u8> = "\u{feff}pä ss\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for contents in ["pä ss".as_bytes(), "pä ss\n".as_bytes(), "\u{feff}pä ss\r\n".as_bytes(), &utf16]
        {
            fs::write(&file, contents).unwrap();
            assert_eq!(config.admin_password().unwrap().unwrap().0, "pä ss".as_bytes());
        }

        for contents in ["", "\n", "admin\nhunter2\n"] {
            fs::write(&file, contents).unwrap();
            assert!(config.admin_password().unwrap_err().to_string().contains("one line"));
        }
    }
}
