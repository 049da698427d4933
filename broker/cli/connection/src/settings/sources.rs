//! Decides which sources of client settings apply, and in which order. A `Layer` has the settings of one source. A
//! *profile* is a saved set of settings, and its *login* is the OAuth tokens that `alluvium login` stored for it.
//!
//! Invariants:
//! - a profile's settings go only to its own addresses, unless `--profile` names it;
//! - the tokens of its login go to no other address in any case;
//! - no variable redirects `--profile`, or changes its TLS and SASL settings;
//! - a profile or a `client.properties` is never mixed with the credentials of an `alluvium.toml`.

use std::path::PathBuf;

use alluvium_client::failure::Failure;
use alluvium_config::{BROKERS, CA, CERTIFICATE, MECHANISM, PASSWORD, SECURITY, TOKEN, USER};

use super::{GlobalArgs, Layer, SECURITY_KEYS, parse_brokers, security::pems};
use crate::{logins, profiles::Store};

pub const PROFILE_VARIABLE: &str = "ALLUVIUM_PROFILE";
pub const COMMAND_CONFIG_VARIABLE: &str = "ALLUVIUM_COMMAND_CONFIG";
/// The name that stands for no profile.
pub const NO_PROFILE: &str = "none";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProfileUse {
    None,
    InUse(String),
    /// The profile is selected, but the command goes to an address that is not one of its own.
    Skipped(String),
}

/// What chose a profile.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Choice {
    Flag,
    Variable,
    /// `alluvium profile use`.
    Selection,
}

struct Profile {
    name: String,
    choice: Choice,
    layer: Layer,
    /// The warning, if other users can read the profile's secret.
    exposure: Option<String>,
}

/// An `alluvium.toml`.
struct File {
    path: PathBuf,
    layer: Layer,
}

pub(super) struct Sources {
    /// In descending precedence. The first has the flags.
    pub(super) layers: Vec<Layer>,
    pub(super) profile: ProfileUse,
    /// The environment variables that make an `alluvium` in a child process choose the same sources.
    pub(super) variables: Vec<(&'static str, String)>,
    pub(super) warnings: Vec<String>,
}

impl Sources {
    pub(super) fn gather(
        flags: &GlobalArgs,
        env: &dyn Fn(&str) -> Option<String>,
        paths: &[PathBuf],
    ) -> Result<Self, Failure> {
        let mut sources = Self {
            layers: vec![Layer::of_flags(flags)?],
            profile: ProfileUse::None,
            variables: Vec::new(),
            warnings: Vec::new(),
        };
        let mut files = Vec::new();
        for path in paths {
            files.push(File { path: path.clone(), layer: Layer::of_toml(path)? });
        }

        if let Some(path) = properties_path(flags, env)? {
            sources.add_properties(path, flags.command_config.is_some(), env)?;
            for file in &mut files {
                file.layer.remove(&SECURITY_KEYS);
            }
        } else if let Some(profile) = find_profile(flags, env, &mut sources.warnings)? {
            sources.add_profile(profile, env, &mut files);
        } else {
            sources.layers.push(Layer::of_variables(env));
            if flags.profile.is_some() {
                sources.variables.push((PROFILE_VARIABLE, NO_PROFILE.to_owned()));
            }
        }

        for file in files {
            sources.warnings.extend(file.layer.exposure(&file.path));
            sources.layers.push(file.layer);
        }
        Ok(sources)
    }

    /// Adds a `client.properties` and the variables. The file overrides them only if a flag named it (`is_flag`).
    fn add_properties(
        &mut self,
        path: PathBuf,
        is_flag: bool,
        env: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), Failure> {
        let properties = Layer::of_properties(&path, &mut self.warnings)?;
        let variables = Layer::of_variables(env);
        if !is_flag {
            self.layers.extend([variables, properties]);
            return Ok(());
        }

        let absolute = std::path::absolute(&path).unwrap_or(path);
        self.variables.push((COMMAND_CONFIG_VARIABLE, absolute.display().to_string()));
        self.replace_address_variable(&properties, &variables);
        self.layers.extend([properties, variables]);
        Ok(())
    }

    /// Adds the variables, and the profile unless it is skipped. A profile overrides the variables only if a flag chose it.
    fn add_profile(
        &mut self,
        mut profile: Profile,
        env: &dyn Fn(&str) -> Option<String>,
        files: &mut [File],
    ) {
        let mut variables = Layer::of_variables(env);
        if profile.choice == Choice::Flag {
            self.replace_address_variable(&profile.layer, &variables);
            if env(COMMAND_CONFIG_VARIABLE).is_some() {
                self.variables.push((COMMAND_CONFIG_VARIABLE, String::new()));
            }

            // A variable may only supply the secret that the profile does not store.
            variables.remove(&[&BROKERS, &SECURITY, &CA, &CERTIFICATE, &USER, &MECHANISM]);
            if profile.layer.get(&MECHANISM).is_none() {
                variables.remove(&[&TOKEN]);
            }
        } else if let Some(origin) = self.origin_of_other_address(&profile, &variables, files) {
            if profile.choice == Choice::Variable && self.layers[0].get(&BROKERS).is_none() {
                self.warnings
                    .push(format!("{PROFILE_VARIABLE} is ignored, because {origin} has another address"));
            }
            self.variables.push((PROFILE_VARIABLE, NO_PROFILE.to_owned()));
            self.profile = ProfileUse::Skipped(profile.name);
            self.layers.push(variables);
            return;
        }

        add_login(&mut profile, &self.layers[0], env);
        if profile.choice == Choice::Flag {
            drop_other_credentials(&mut profile.layer, &self.layers);
            self.layers.extend([profile.layer, variables]);
        } else {
            self.layers.push(variables);
            drop_other_credentials(&mut profile.layer, &self.layers);
            self.layers.push(profile.layer);
        }

        // A child process must not act as the profile's user if the flags name another.
        let flags = &self.layers[0];
        if flags.get(&USER).is_some() || flags.get(&TOKEN).is_some() {
            self.variables.push((USER.variable, flags.value(&USER).unwrap_or_default().to_owned()));
        }

        for file in files {
            file.layer.remove(&SECURITY_KEYS);
            file.layer.remove(&[&BROKERS]);
        }
        self.warnings.extend(profile.exposure);
        self.variables.push((PROFILE_VARIABLE, profile.name.clone()));
        self.profile = ProfileUse::InUse(profile.name);
    }

    /// The source above the profile that sends the command to an address that is not the profile's, if there is one.
    fn origin_of_other_address(
        &self,
        profile: &Profile,
        variables: &Layer,
        files: &[File],
    ) -> Option<String> {
        let mut above = vec![&self.layers[0], variables];
        if profile.choice == Choice::Selection {
            // Only `./alluvium.toml` has a relative path.
            above.extend(files.iter().filter(|file| file.path.is_relative()).map(|file| &file.layer));
        }

        let address = above.iter().find_map(|layer| layer.get(&BROKERS))?;
        (!has_addresses(&profile.layer, &address.value)).then(|| address.origin.clone())
    }

    /// Keeps a child process from following an `ALLUVIUM_BROKERS` that `winner` overrides.
    fn replace_address_variable(&mut self, winner: &Layer, variables: &Layer) {
        if variables.get(&BROKERS).is_some()
            && let Some(brokers) = winner.value(&BROKERS)
        {
            self.variables.push((BROKERS.variable, brokers.to_owned()));
        }
    }
}

fn properties_path(
    flags: &GlobalArgs,
    env: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<PathBuf>, Failure> {
    let names_profile = flags.profile.as_ref().is_some_and(|name| name != NO_PROFILE);
    if names_profile && flags.command_config.is_some() {
        let failure = Failure::usage("--profile", "--profile and --command-config cannot be combined");
        return Err(failure.hint("alluvium profile create NAME --command-config FILE"));
    }
    if names_profile {
        return Ok(None);
    }

    let variable = env(COMMAND_CONFIG_VARIABLE).filter(|path| !path.is_empty());
    Ok(flags.command_config.clone().or(variable.map(PathBuf::from)))
}

fn find_profile(
    flags: &GlobalArgs,
    env: &dyn Fn(&str) -> Option<String>,
    warnings: &mut Vec<String>,
) -> Result<Option<Profile>, Failure> {
    let variable = env(PROFILE_VARIABLE).filter(|name| !name.is_empty());
    let choice = match (&flags.profile, &variable) {
        (Some(_), _) => Choice::Flag,
        (None, Some(_)) => Choice::Variable,
        (None, None) => Choice::Selection,
    };
    let named = flags.profile.clone().or(variable);
    if named.as_deref() == Some(NO_PROFILE) {
        return Ok(None);
    }

    let store = match Store::read(env) {
        // The home directory may be another user's, as after `sudo -E`.
        Err(failure) if choice == Choice::Selection && failure.name == Store::FORBIDDEN => {
            warnings.push(format!("{}; no profile is used", failure.message));
            return Ok(None);
        }
        store => store?,
    };
    let Some(name) = named.or_else(|| store.selected.clone()) else { return Ok(None) };

    let layer = Layer::of_profile(&name, store.get(&name)?)?;
    Ok(Some(Profile { name, choice, layer, exposure: store.exposure() }))
}

/// Whether all of `addresses` are the profile's own.
fn has_addresses(profile: &Layer, addresses: &str) -> bool {
    are_among(addresses, profile.value(&BROKERS).unwrap_or(BROKERS.default))
}

/// Whether each of `addresses` is one of `others`. Both are comma-separated lists of brokers.
pub fn are_among(addresses: &str, others: &str) -> bool {
    let parse = |text: &str| parse_brokers(&text.to_ascii_lowercase());
    let others = parse(others).unwrap_or_default();
    parse(addresses).is_ok_and(|addresses| addresses.iter().all(|address| others.contains(address)))
}

/// Gives a profile the tokens of its login, unless the command goes to another address.
fn add_login(profile: &mut Profile, flags: &Layer, env: &dyn Fn(&str) -> Option<String>) {
    let has_mechanism =
        profile.layer.value(&MECHANISM).is_some_and(|name| name.eq_ignore_ascii_case("OAUTHBEARER"));
    if !has_mechanism
        || flags.value(&BROKERS).is_some_and(|addresses| !has_addresses(&profile.layer, addresses))
    {
        return;
    }

    let brokers = profile.layer.value(&BROKERS).unwrap_or(BROKERS.default);
    let tokens =
        logins::tokens(env, &profile.name, brokers, pems(&CA, profile.layer.value(&CA).unwrap_or_default()));
    profile.layer.set_tokens(tokens);
}

/// Removes the profile's credentials if a layer above it names another identity.
fn drop_other_credentials(profile: &mut Layer, above: &[Layer]) {
    let user = above.iter().find_map(|layer| layer.value(&USER));
    let token = above.iter().find_map(|layer| layer.value(&TOKEN));

    if token.is_some_and(|token| !token.is_empty()) {
        profile.remove(&[&USER, &PASSWORD, &MECHANISM]);
    } else if user.is_some() && user != profile.value(&USER) {
        // A profile without a user has a mechanism for tokens, which does not suit a user.
        if profile.get(&USER).is_none() {
            profile.remove(&[&MECHANISM]);
        }
        profile.remove(&[&PASSWORD, &TOKEN]);
    }
}
