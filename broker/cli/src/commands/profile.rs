//! `alluvium profile`: named sets of client settings, one for each cluster. No command here prints a secret or
//! connects to a broker.

pub(crate) mod for_login;

use alluvium_cli_connection::{
    context::Context,
    logins,
    profiles::{Store, Values},
    settings::{
        COMMAND_CONFIG_VARIABLE, GlobalArgs, Layer, NO_PROFILE, PROFILE_VARIABLE, Settings, is_inline_pem,
        is_secret, known,
    },
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report, process_env},
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_config::{
    BROKERS, CA, CERTIFICATE, CLIENT_SETTINGS, COLOR, ClientSetting, MECHANISM, OUTPUT, PASSWORD, TIMEOUT,
    TOKEN, USER,
};
use clap::Subcommand;
use serde_json::json;

use crate::commands::user;

const MAX_NAME_BYTES: usize = 64;

/// Keep the addresses and credentials of several clusters
#[derive(Subcommand)]
pub(crate) enum ProfileCommand {
    /// Store -B, -X and --command-config under a name, and select that profile
    #[command(
        after_help = "A user's password comes from ALLUVIUM_SASL_PASSWORD, a prompt or standard input.\n\n\
        Example: alluvium profile create prod -B HOST:9092 -X ca=certs/ca.pem -X user=admin"
    )]
    Create {
        /// The new profile's name
        name: String,
    },
    /// List the profiles
    List,
    /// Select the profile that commands use
    Use {
        /// A profile, or none
        name: String,
    },
    /// Show a profile's settings, without its secrets
    Show {
        /// [default: the profile in use]
        name: Option<String>,
    },
    /// Change the profile in use, or the one that --profile names
    Set {
        /// A setting of -X. An empty value removes it. `password` or `token` alone reads it from a prompt or standard input
        #[arg(value_name = "KEY=VALUE", required = true)]
        changes: Vec<String>,
    },
    /// Delete a profile
    Delete {
        /// The profile
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
}

impl ProfileCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Create { .. } => "profile create",
            Self::List => "profile list",
            Self::Use { .. } => "profile use",
            Self::Show { .. } => "profile show",
            Self::Set { .. } => "profile set",
            Self::Delete { .. } => "profile delete",
        }
    }
}

pub(crate) async fn run(
    context: &Context,
    flags: &GlobalArgs,
    command: ProfileCommand,
) -> Result<Exit, CommandError> {
    let title = command.name();
    let store = Store::read(&process_env)?;
    // Other users of the machine may be able to read the secrets in the file.
    if let Some(warning) = store.exposure() {
        warn(warning);
    }

    let report = match command {
        ProfileCommand::Create { name } => {
            let changed = create(&store, flags, &name).await?;
            list(title, &changed, Some(&name))
        }
        ProfileCommand::List => list(title, &store, None),
        ProfileCommand::Use { name } => list(title, &select(&name)?, None),
        ProfileCommand::Show { name } => {
            let name = match name {
                Some(name) => name,
                None => name_in_use(&store, flags)?,
            };
            show(title, store.get(&name)?)
        }
        ProfileCommand::Set { changes } => {
            let name = name_in_use(&store, flags)?;
            // A profile that does not exist must fail before the prompt for a secret.
            store.get(&name)?;

            let changed = set(&name, &changes).await?;
            show(title, changed.get(&name)?)
        }
        ProfileCommand::Delete { name, consent } => delete(title, &store, &name, &consent).await?,
    };
    report.print(&context.terminal)
}

/// Whether a command without flags would use a profile.
pub fn is_selected() -> bool {
    Store::read(&process_env).is_ok_and(|store| name_in_use(&store, &GlobalArgs::default()).is_ok())
}

fn name_in_use(store: &Store, flags: &GlobalArgs) -> Result<String, Failure> {
    let name =
        flags.profile.clone().or_else(|| variable(PROFILE_VARIABLE)).or_else(|| store.selected.clone());
    name.filter(|name| name != NO_PROFILE).ok_or_else(|| {
        Failure::usage("--profile", "no profile is in use")
            .hint("--profile NAME, or alluvium profile use NAME")
    })
}

/// Reads an environment variable. An empty one counts as unset.
fn variable(name: &str) -> Option<String> {
    process_env(name).filter(|value| !value.is_empty())
}

async fn create(store: &Store, flags: &GlobalArgs, name: &str) -> Result<Store, Failure> {
    check_new_name(store, name)?;

    let mut values = given_values(flags)?;
    check(name, &values)?;
    if values.contains_key(USER.name)
        && !values.contains_key(PASSWORD.name)
        && !values.contains_key(TOKEN.name)
    {
        let password = match variable(PASSWORD.variable) {
            Some(password) => password,
            None => read_secret(&PASSWORD).await?,
        };
        values.insert(PASSWORD.name.to_owned(), password);
    }

    let store = Store::update(&process_env, |store| {
        check_new_name(store, name)?;
        store.profiles.insert(name.to_owned(), values);
        store.selected = Some(name.to_owned());
        Ok(())
    })?;
    note(format!(
        "profile '{name}' is stored in {} and selected: commands now use it",
        store.path().display()
    ));
    warn_of_variables();
    Ok(store)
}

fn check_new_name(store: &Store, name: &str) -> Result<(), Failure> {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || "._-".contains(character);
    if name.is_empty() || name.len() > MAX_NAME_BYTES || name == NO_PROFILE || !name.chars().all(is_allowed) {
        let hint =
            format!("letters, digits, '.', '_' and '-', at most {MAX_NAME_BYTES}, and not '{NO_PROFILE}'");
        return Err(Failure::usage(name, format!("'{name}' is not a valid name for a profile")).hint(hint));
    }

    if store.profiles.contains_key(name) {
        let failure =
            Failure::local(Exit::Failed, "PROFILE_EXISTS", name, format!("profile '{name}' already exists"));
        return Err(
            failure.hint(format!("alluvium profile set --profile {name} KEY=VALUE, or delete it first"))
        );
    }
    Ok(())
}

/// The settings for a new profile. The flags take precedence over the `--command-config` file, or without such a file,
/// over the environment variables. The brokers' address may come from its variable in either case.
fn given_values(flags: &GlobalArgs) -> Result<Values, Failure> {
    // A layer is the settings from one source. The first layer that has a setting wins.
    let mut layers = vec![Layer::of_flags(flags)?];
    let properties =
        flags.command_config.clone().or_else(|| variable(COMMAND_CONFIG_VARIABLE).map(Into::into));
    let variables = Layer::of_variables(&process_env);
    let mut values = Values::new();
    put(&mut values, &BROKERS, variables.value(&BROKERS).unwrap_or(BROKERS.default))?;

    if let Some(path) = properties {
        let mut warnings = Vec::new();
        let properties = Layer::of_properties(&path, &mut warnings)?;
        if properties.get(&MECHANISM).is_some_and(|mechanism| mechanism.tokens.is_some()) {
            warnings.push(
                "a profile does not keep client credentials: use --command-config for those".to_owned(),
            );
        }
        layers.push(properties);
        for warning in warnings {
            warn(warning);
        }
    } else {
        // `create` takes the password's variable only if there is a user. A token or a timeout must come from a flag.
        let mut variables = variables;
        variables.remove(&[&PASSWORD, &TOKEN, &TIMEOUT]);
        layers.push(variables);
    }

    for key in CLIENT_SETTINGS {
        // These two are meant for this command's own output.
        let is_about_output = key.name == OUTPUT.name || key.name == COLOR.name;
        if !is_about_output && let Some(value) = layers.iter().find_map(|layer| layer.value(key)) {
            put(&mut values, key, value)?;
        }
    }
    Ok(values)
}

/// Sets a value, with its paths made absolute. An empty value removes the setting.
fn put(values: &mut Values, key: &ClientSetting, value: &str) -> Result<(), Failure> {
    if value.is_empty() {
        values.remove(key.name);
        return Ok(());
    }

    let has_paths = key.name == CA.name || key.name == CERTIFICATE.name;
    let value = if has_paths { with_absolute_paths(value)? } else { value.to_owned() };
    values.insert(key.name.to_owned(), value);
    Ok(())
}

fn with_absolute_paths(list: &str) -> Result<String, Failure> {
    let mut items = Vec::new();
    for item in list.split(',').map(str::trim) {
        if is_inline_pem(item) {
            items.push(item.to_owned());
        } else if !item.is_empty() {
            let path = std::path::absolute(item)
                .map_err(|error| Failure::usage(item, format!("{item}: {error}")))?;
            items.push(path.display().to_string());
        }
    }
    Ok(items.join(","))
}

/// Checks the values and the files that they name. The secret may be missing, since a variable can supply it.
fn check(name: &str, values: &Values) -> Result<(), Failure> {
    let is_for_token = values.values().any(|value| value.eq_ignore_ascii_case("OAUTHBEARER"));
    // A placeholder stands in for the secret, so that a missing one is no error.
    let mut secret = Layer::default();
    let origin = String::new();
    secret.set(if is_for_token { &TOKEN } else { &PASSWORD }, origin, "unknown".to_owned());

    let settings = Settings::of(&[Layer::of_profile(name, values)?, secret])?;
    if let Some(tls) = &settings.tls {
        tls.load().map_err(|reason| Failure::usage(name, reason))?;
    }
    Ok(())
}

async fn read_secret(key: &ClientSetting) -> Result<String, Failure> {
    user::password().await.map_err(|error| {
        Failure::usage(key.name, format!("cannot read the {}: {error}", key.name))
            .hint("type it at the prompt, or pass it as the only line of standard input")
    })
}

/// Warns of the variables that take precedence over the selected profile.
fn warn_of_variables() {
    let names = [PROFILE_VARIABLE, COMMAND_CONFIG_VARIABLE, BROKERS.variable];
    for name in names.into_iter().chain(BROKERS.variable_alias) {
        if variable(name).is_some() {
            warn(format!("{name} is set, and takes precedence over the selected profile"));
        }
    }
}

fn select(name: &str) -> Result<Store, Failure> {
    let selected = (name != NO_PROFILE).then(|| name.to_owned());
    let store = Store::update(&process_env, |store| {
        if let Some(name) = &selected {
            store.get(name)?;
        }
        store.selected = selected;
        Ok(())
    })?;

    warn_of_variables();
    Ok(store)
}

async fn set(name: &str, changes: &[String]) -> Result<Store, Failure> {
    let mut parsed = Vec::new();
    for change in changes {
        if let Some((key, value)) = change.split_once('=') {
            parsed.push((known(key, "profile set")?, value.to_owned()));
        } else if let Some(key) = [&PASSWORD, &TOKEN].into_iter().find(|key| key.name == change) {
            parsed.push((key, read_secret(key).await?));
        } else {
            // The message does not quote the argument, which may be a password.
            return Err(Failure::usage("KEY=VALUE", "an argument is not KEY=VALUE, 'password' or 'token'"));
        }
    }

    Store::update(&process_env, |store| {
        let mut values = store.get(name)?.clone();
        for (key, value) in &parsed {
            put(&mut values, key, value)?;
        }
        check(name, &values)?;

        store.profiles.insert(name.to_owned(), values);
        Ok(())
    })
}

async fn delete(
    title: &'static str,
    store: &Store,
    name: &str,
    consent: &Consent,
) -> Result<Report, Failure> {
    let mut loss = Vec::new();
    if store.get(name)?.iter().any(|(key, value)| is_secret(key, value)) {
        loss.push(format!("profile '{name}' holds a secret, which is deleted with it"));
    }

    if consent.accepts_loss(&loss, &format!("Delete profile '{name}'?")).await? {
        Store::update(&process_env, |store| {
            store.profiles.remove(name);
            store.selected.take_if(|selected| *selected == name);
            Ok(())
        })?;
        logins::remove(&process_env, name)?;
    }

    let mut report = Report::new(title, &[Column::left("NAME", "name"), Column::left("RESULT", "result")]);
    report.row(json!({"name": name, "result": consent.result()}));
    Ok(report)
}

/// Lists all profiles, or the one named `only`.
fn list(title: &'static str, store: &Store, only: Option<&str>) -> Report {
    let columns = [
        Column::left("NAME", "name"),
        Column::left("SELECTED", "selected"),
        Column::left("BROKERS", "brokers"),
        Column::left("USER", "user"),
    ];
    let mut report = Report::new(title, &columns);
    for (name, values) in &store.profiles {
        if only.is_none_or(|only| only == name) {
            report.row(json!({
                "name": name,
                "selected": store.selected.as_ref() == Some(name),
                "brokers": values.get(BROKERS.name),
                "user": values.get(USER.name),
            }));
        }
    }
    report
}

fn show(title: &'static str, values: &Values) -> Report {
    let mut report =
        Report::new(title, &[Column::left("SETTING", "setting"), Column::left("VALUE", "value")]);
    for (name, value) in values {
        // A file that was edited by hand may have a secret under Kafka's name for it, which `known` resolves, or under
        // a misspelt name. An unknown setting is therefore hidden too.
        let shown = match known(name, "") {
            Ok(key) if is_secret(key.name, value) => "[hidden]",
            Ok(_) if is_inline_pem(value) => "[PEM text]",
            Ok(_) => value,
            Err(_) => "[hidden]",
        };
        report.row(json!({"setting": name, "value": shown}));
    }
    report
}
