//! Configuration sources (files, environment variables, flags) and their precedence.

use std::{collections::BTreeMap, ffi::OsString, fmt, path::PathBuf};

use alluvium_formats::setting_units;

use super::{
    Config, ConfigError, SETTINGS, Values,
    bucket::CloudVariables,
    environment_name, fallbacks, file, find,
    names::{canonical, setting_names, shown},
    security::{ListenerOverrides, parse_listener_override},
    unknown_variables,
    validation::put,
};

/// Where a value came from.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The default in [`SETTINGS`].
    Default,
    File(PathBuf),
    /// The named environment variable.
    Environment(String),
    /// The `--set` command-line option.
    Set,
    /// The named command-line flag.
    Flag(&'static str),
    /// The cluster's metadata.
    Cluster,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Environment(name) => write!(f, "environment variable {name}"),
            Self::Set => f.write_str("--set"),
            Self::Flag(name) => f.write_str(name),
            Self::Cluster => f.write_str("the cluster's settings"),
        }
    }
}

/// The configuration sources that override the defaults.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// `-c FILE`. If set, no other file is read.
    pub file: Option<PathBuf>,
    /// `--set key=value`, in order.
    pub set: Vec<(String, String)>,
    /// Command-line flags that map to a setting: (flag, setting, value).
    pub flags: Vec<(&'static str, &'static str, String)>,
    /// Environment variables. `Sources::from_environment` fills this from the process environment.
    pub environment: BTreeMap<String, String>,
    /// Alternative environment variables for settings, applied in order: (variable, setting, value). A setting's
    /// standard `ALLUVIUM_<KEY>` variable takes precedence.
    pub variables: Vec<(String, &'static str, String)>,
    /// The files to read if `file` is `None`. Missing files are skipped, and earlier files take precedence.
    pub files: Vec<PathBuf>,
    /// Other `ALLUVIUM_` variables that the program reads.
    pub known_variables: Vec<String>,
}

impl Sources {
    /// Uses the process environment and the default configuration file locations.
    ///
    /// # Errors
    /// [`ConfigError::NotUtf8`].
    pub fn from_environment() -> Result<Self, ConfigError> {
        Self::from_variables(std::env::vars_os())
    }

    /// Like `from_environment`, but with the given variables. Only `ALLUVIUM_` variables must be valid UTF-8.
    pub(super) fn from_variables(
        variables: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<Self, ConfigError> {
        let mut environment = BTreeMap::new();
        for (name, value) in variables {
            match (name.into_string(), value.into_string()) {
                (Ok(name), Ok(value)) => _ = environment.insert(name, value),
                (Ok(name), Err(_)) if name.starts_with("ALLUVIUM_") => {
                    return Err(ConfigError::NotUtf8 { name });
                }
                _ => {}
            }
        }
        let files = config_files(&|name| environment.get(name).cloned());
        Ok(Self { environment, files, ..Self::default() })
    }
}

/// The default configuration file paths, highest precedence first: current directory, per-user, system-wide.
pub fn config_files(env: &dyn Fn(&str) -> Option<String>) -> Vec<PathBuf> {
    // The XDG base directory specification says to ignore an empty or relative path.
    let absolute = |name: &str| env(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let user = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")));
    [Some(PathBuf::new()), user.map(|user| user.join("alluvium")), Some(PathBuf::from("/etc/alluvium"))]
        .into_iter()
        .flatten()
        .map(|folder| folder.join("alluvium.toml"))
        .collect()
}

/// Converts values such as `7d` to plain numbers. A value with a wrong unit is left out, and added to `errors`.
fn convert_units(
    given: Vec<(String, String, Origin)>,
    errors: &mut Vec<ConfigError>,
) -> Vec<(String, String, Origin)> {
    let mut converted = Vec::new();
    for (name, value, origin) in given {
        match setting_units::convert(&name, &value) {
            Ok(plain) => converted.push((name, plain, origin)),
            Err(reason) => errors.push(ConfigError::Invalid { origin, name, value, reason }),
        }
    }
    converted
}

/// Warns of each value from a file or a variable that the command line replaces with another. `given` has (name, value,
/// origin) in ascending precedence.
fn hidden_values(given: &[(String, String, Origin)]) -> Vec<String> {
    let mut configured = BTreeMap::new();
    let mut on_command_line = BTreeMap::new();
    for (name, value, origin) in given {
        let values = if matches!(origin, Origin::Set | Origin::Flag(_)) {
            &mut on_command_line
        } else {
            &mut configured
        };
        values.insert(canonical(name), (value.trim(), origin));
    }

    let mut warnings = Vec::new();
    for (name, (value, flag)) in on_command_line {
        let Some(&(hidden, origin)) = configured.get(name) else { continue };

        let setting = parse_listener_override(name).map_or(name, |(_, setting)| setting);
        let normal =
            |text: &str| find(setting).map_or_else(|| text.to_owned(), |found| found.normalize(text));
        if normal(value) != normal(hidden) {
            warnings.push(format!(
                "{origin}: {name} = '{}' is ignored, because {flag} sets it to '{}'",
                shown(setting, hidden),
                shown(setting, value)
            ));
        }
    }
    warnings
}

impl Config {
    /// Merges the sources in order of precedence and validates every value.
    ///
    /// # Errors
    /// Reports every invalid setting, with its origin.
    pub fn load(sources: &Sources) -> Result<Self, ConfigError> {
        let mut values: Values = SETTINGS
            .iter()
            .map(|setting| (setting.name, (setting.default.to_owned(), Origin::Default)))
            .collect();
        let (mut errors, mut warnings) = (Vec::new(), Vec::new());
        let (mut given, mut errors_if_secured) = (Vec::new(), Vec::new());
        let mut errors_without_bucket = Vec::new();
        let files: Vec<&PathBuf> = match &sources.file {
            Some(file) => vec![file],
            None => sources.files.iter().rev().filter(|path| path.is_file()).collect(),
        };
        for path in files {
            match file::read(path, &sources.environment) {
                Ok(contents) => {
                    let origin = |(name, value)| (name, value, Origin::File(path.clone()));
                    given.extend(contents.values.into_iter().map(origin));
                    warnings.extend(contents.warnings);
                    errors.extend(contents.errors);
                    errors_if_secured.extend(contents.errors_if_secured);
                    errors_without_bucket.extend(contents.errors_without_bucket);
                }
                Err(error) => errors.push(error),
            }
        }
        let variables = sources.variables.iter();
        given.extend(variables.map(|(variable, name, value)| {
            ((*name).to_owned(), value.clone(), Origin::Environment(variable.clone()))
        }));
        for name in setting_names() {
            let variable = environment_name(name);
            if let Some(value) = sources.environment.get(&variable) {
                given.push((name.to_owned(), value.clone(), Origin::Environment(variable)));
            }
        }
        let mut given = convert_units(given, &mut errors);
        given.extend(sources.set.iter().map(|(name, value)| (name.clone(), value.clone(), Origin::Set)));
        let flags = sources.flags.iter().filter(|(flag, ..)| *flag != fallbacks::FLAG);
        given
            .extend(flags.map(|(flag, name, value)| ((*name).to_owned(), value.clone(), Origin::Flag(flag))));
        warnings.extend(hidden_values(&given));
        let mut listener_overrides = ListenerOverrides::new();
        for (name, value, origin) in given {
            let (values, name) = match parse_listener_override(&name) {
                Some((listener, setting)) => {
                    let own = listener_overrides.entry(listener).or_default();
                    if own.get(setting).is_some_and(|(other, from)| *from == origin && other != value.trim())
                    {
                        errors.push(ConfigError::Contradiction(format!(
                            "{origin}: {name}: all mechanisms of a listener must use the same {setting}"
                        )));
                    }
                    (own, setting)
                }
                None => (&mut values, name.as_str()),
            };
            errors.extend(put(values, name, &value, origin).err());
        }
        errors.extend(fallbacks::apply(sources, &mut values, &mut warnings));
        for variable in unknown_variables(sources) {
            match variable.as_error() {
                Some(error) => errors.push(error),
                None => warnings.push(variable.to_string()),
            }
        }
        if values[super::bucket::URL].0.is_empty() {
            errors.extend(errors_without_bucket);
        }
        let config = Self::from_values(values, listener_overrides);
        if config.as_ref().is_ok_and(Self::is_guarded) {
            errors.extend(errors_if_secured);
        }
        match config {
            Ok(config) => ConfigError::join(errors).map(|()| Self {
                warnings: [warnings, config.warnings].concat(),
                cloud_variables: CloudVariables::of(&sources.environment),
                ..config
            }),
            Err(ConfigError::Several(others)) => {
                errors.extend(others);
                Err(ConfigError::Several(errors))
            }
            Err(other) => {
                errors.push(other);
                Err(ConfigError::join(errors).expect_err("an error was just pushed"))
            }
        }
    }
}
