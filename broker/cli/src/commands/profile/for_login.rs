//! Chooses the profile, a named set of client settings, that gets the tokens of `alluvium login`.

use alluvium_cli_connection::{
    profiles::{Store, Values},
    settings::{GlobalArgs, NO_PROFILE, ProfileUse, Settings, are_among},
};
use alluvium_cli_terminal::{notice::note, output::process_env};
use alluvium_client::failure::Failure;
use alluvium_config::{BROKERS, CA, CERTIFICATE, MECHANISM, SECURITY, TOKEN, USER};

use super::{MAX_NAME_BYTES, put, warn_of_variables};

/// The room in a name for the number that makes it unique.
const SUFFIX_BYTES: usize = 8;

/// A profile as it will be once the login has succeeded.
pub(crate) struct LoginProfile {
    name: String,
    values: Values,
    /// Whether the login selects the profile. It does not if commands already use it, or if `--profile` names it.
    gets_selected: bool,
}

fn has_own_credentials(values: &Values) -> bool {
    values.contains_key(USER.name) || values.contains_key(TOKEN.name)
}

/// Chooses the profile in use, unless that has credentials of its own. Otherwise, chooses one that is named after the
/// first broker's host. The profile gets the TLS settings of `settings`, and the mechanism OAUTHBEARER.
pub(crate) fn choose(flags: &GlobalArgs, settings: &Settings) -> Result<LoginProfile, Failure> {
    let store = Store::read(&process_env)?;
    let in_use = match &settings.profile {
        ProfileUse::InUse(name) => Some((name, store.get(name)?)),
        ProfileUse::None | ProfileUse::Skipped(_) => None,
    };

    let mut profile = match in_use {
        Some((name, values)) if !has_own_credentials(values) => {
            LoginProfile { name: name.clone(), values: values.clone(), gets_selected: false }
        }
        Some((name, _)) if flags.profile.is_some() => {
            let failure = Failure::usage("--profile", format!("profile '{name}' has credentials of its own"));
            return Err(failure.hint("leave out --profile, and the login gets a new profile"));
        }
        _ => LoginProfile {
            name: name_for(&store, &settings.brokers),
            values: Values::new(),
            gets_selected: true,
        },
    };

    if profile.gets_selected {
        put(&mut profile.values, &BROKERS, &settings.brokers.join(","))?;
    } else if !are_among(&settings.brokers.join(","), &profile.brokers()) {
        let failure = Failure::usage("--brokers", format!("profile '{}' has other addresses", profile.name));
        return Err(failure.hint("leave out -B or --profile"));
    }

    for key in [&CA, &CERTIFICATE] {
        if let Some((_, value)) =
            settings.security_variables.iter().find(|(variable, _)| *variable == key.variable)
        {
            put(&mut profile.values, key, &String::from_utf8_lossy(&value.0))?;
        }
    }
    put(&mut profile.values, &SECURITY, if settings.tls.is_some() { "SASL_SSL" } else { "SASL_PLAINTEXT" })?;
    put(&mut profile.values, &MECHANISM, "OAUTHBEARER")?;
    Ok(profile)
}

/// A free name, or that of an earlier login to the same addresses.
fn name_for(store: &Store, brokers: &[String]) -> String {
    let host = brokers[0].rsplit_once(':').map_or(&*brokers[0], |(host, _)| host);
    let is_allowed = |character: &char| character.is_ascii_alphanumeric() || ".-_".contains(*character);
    let stem: String = host.chars().filter(is_allowed).take(MAX_NAME_BYTES - SUFFIX_BYTES).collect();

    let is_reusable = |values: &Values| {
        !has_own_credentials(values) && values.get(BROKERS.name) == Some(&brokers.join(","))
    };
    let mut name = stem.clone();
    let mut number = 1;
    while name.is_empty()
        || name == NO_PROFILE
        || store.profiles.get(&name).is_some_and(|values| !is_reusable(values))
    {
        number += 1;
        name = format!("{stem}-{number}");
    }
    name
}

impl LoginProfile {
    pub(crate) fn brokers(&self) -> String {
        self.values.get(BROKERS.name).map_or(BROKERS.default, String::as_str).to_owned()
    }

    /// Writes the profile to the file, and returns its name.
    pub(crate) fn store(self) -> Result<String, Failure> {
        Store::update(&process_env, |store| {
            store.profiles.entry(self.name.clone()).or_default().extend(self.values);
            if self.gets_selected {
                store.selected = Some(self.name.clone());
            }
            Ok(())
        })?;

        if self.gets_selected {
            note(format!("profile '{}' has the login, and is selected: commands now use it", self.name));
            warn_of_variables();
        }
        Ok(self.name)
    }
}
