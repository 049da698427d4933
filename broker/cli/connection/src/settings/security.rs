//! Resolves the TLS and SASL settings. Each of the `layers` has the settings of one source, such as the flags or a file,
//! and the first that has a setting decides it.

use alluvium_client::{failure::Failure, sasl::Credentials};
use alluvium_config::{CA, CERTIFICATE, ClientSetting, MECHANISM, PASSWORD, SECURITY, TOKEN, USER};
use alluvium_security::{
    sasl::Mechanism,
    tls::{ClientTls, Pem},
};
use metadata::access::{Scram, Secret};

use super::layer::{Given, Layer};

/// How a client secures its connections.
pub(super) struct Security {
    pub(super) tls: Option<ClientTls>,
    pub(super) credentials: Option<Credentials>,
}

/// The two parts of `security.protocol`.
struct Protocol {
    has_tls: bool,
    has_sasl: bool,
}

impl Security {
    pub(super) fn of(layers: &[Layer]) -> Result<Self, Failure> {
        let pems_of = |key| pems(key, find(layers, key).map_or("", |given| &given.value));
        let tls = ClientTls { trusted: pems_of(&CA), own: pems_of(&CERTIFICATE) };

        let protocol = protocol(layers, &tls)?;
        // A malformed mechanism is an error even without SASL.
        let mechanism = mechanism(layers)?;
        let credentials = if protocol.has_sasl { Some(credentials(layers, mechanism)?) } else { None };
        Ok(Self { tls: protocol.has_tls.then_some(tls), credentials })
    }
}

/// Finds a TLS or SASL setting. An empty value unsets it, also in the layers below.
pub(super) fn find<'a>(layers: &'a [Layer], key: &ClientSetting) -> Option<&'a Given> {
    Given::find(layers, key).filter(|given| !given.value.is_empty())
}

/// Whether an item of `ca` or `certificate` is PEM text instead of a path.
pub fn is_inline_pem(item: &str) -> bool {
    item.contains("-----BEGIN ")
}

/// Splits a comma-separated list of paths and PEM texts.
pub(super) fn pems(key: &ClientSetting, list: &str) -> Vec<Pem> {
    let mut pems = Vec::new();
    for item in list.split(',').map(str::trim) {
        if is_inline_pem(item) {
            pems.push(Pem::Text { name: key.name.to_owned(), text: Secret(format!("{item}\n").into()) });
        } else if !item.is_empty() {
            pems.push(Pem::File(item.into()));
        }
    }
    pems
}

/// If `security` is unset, certificates imply TLS, and a user or token implies SASL.
fn protocol(layers: &[Layer], tls: &ClientTls) -> Result<Protocol, Failure> {
    let Some(given) = find(layers, &SECURITY) else {
        let has_sasl = find(layers, &USER).is_some() || find(layers, &TOKEN).is_some();
        return Ok(Protocol { has_tls: *tls != ClientTls::default(), has_sasl });
    };

    let name = given.value.to_ascii_uppercase();
    if !["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"].contains(&name.as_str()) {
        return Err(given.invalid("expected PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL"));
    }
    Ok(Protocol { has_tls: name.ends_with("SSL"), has_sasl: name.starts_with("SASL") })
}

fn mechanism(layers: &[Layer]) -> Result<Mechanism, Failure> {
    match find(layers, &MECHANISM) {
        Some(given) => Mechanism::parse(&given.value).map_err(|reason| given.invalid(&reason)),
        None if find(layers, &TOKEN).is_some() => Ok(Mechanism::OauthBearer),
        None => Ok(Mechanism::Scram(Scram::Sha256)),
    }
}

fn credentials(layers: &[Layer], mechanism: Mechanism) -> Result<Credentials, Failure> {
    let required = |key: &ClientSetting| match find(layers, key) {
        Some(given) => Ok(given.value.clone()),
        None => {
            let name = mechanism.name();
            Err(Failure::usage(name, format!("{name}: needs {} or -X {}", key.variable, key.name)))
        }
    };

    // A token that is given takes precedence over those of a login or a token endpoint.
    let tokens = if mechanism == Mechanism::OauthBearer && find(layers, &TOKEN).is_none() {
        layers.iter().find_map(|layer| layer.get(&MECHANISM)?.tokens.clone())
    } else {
        None
    };

    let (user, secret) = match mechanism {
        Mechanism::OauthBearer if tokens.is_some() => (String::new(), String::new()),
        Mechanism::OauthBearer => (String::new(), required(&TOKEN)?),
        Mechanism::Plain | Mechanism::Scram(_) => (required(&USER)?, required(&PASSWORD)?),
    };
    Ok(Credentials { mechanism, user, secret: Secret(secret.into()), tokens })
}
