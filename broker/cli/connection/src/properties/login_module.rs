//! Converts the login module of `sasl.jaas.config` to the settings that have its credentials.

use super::{CLIENT_ID, CLIENT_SECRET, SUPPORTED, Settings, TOKEN_URL, jaas};

/// Adds the credentials of a JAAS configuration.
pub(super) fn add_login(settings: &mut Settings, text: &str) -> Result<(), String> {
    let mut login = jaas::parse(text)?;
    if login.module.contains("OAuthBearer") {
        add_oauth_login(settings, login.options);
        return Ok(());
    }

    for (part, name) in [("Krb5", "Kerberos"), ("IAM", "AWS IAM")] {
        if login.module.contains(part) {
            return Err(format!("{name} is not supported: {SUPPORTED}"));
        }
    }
    if login.options.get("tokenauth").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Err(format!("delegation tokens are not supported: {SUPPORTED}"));
    }

    for option in ["username", "password"] {
        let value = login.options.remove(option).ok_or_else(|| format!("it has no {option}"))?;
        settings.insert(format!("sasl.{option}"), value);
    }
    Ok(())
}

/// Adds the client credentials of an OAuth login module.
///
/// The names with `oauth.` are those of Strimzi's callback handler. As in Java, a property of its own wins over an option.
fn add_oauth_login(settings: &mut Settings, options: Settings) {
    let mut extensions = Vec::new();
    for (option, value) in options {
        let name = match option.as_str() {
            "clientId" | "oauth.client.id" => CLIENT_ID,
            "clientSecret" | "oauth.client.secret" => CLIENT_SECRET,
            "scope" | "oauth.scope" => "sasl.oauthbearer.scope",
            "oauth.token.endpoint.uri" => TOKEN_URL,
            _ => {
                extensions.extend(option.strip_prefix("extension_").map(|name| format!("{name}={value}")));
                continue;
            }
        };
        settings.entry(name.to_owned()).or_insert(value);
    }

    if !extensions.is_empty() {
        settings.insert("sasl.oauthbearer.extensions".to_owned(), extensions.join(","));
    }
}
