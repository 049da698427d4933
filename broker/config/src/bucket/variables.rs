//! The environment variables of the three clouds.

use std::{collections::BTreeMap, fmt};

use super::{CREDENTIALS, Check};

const PREFIXES: [&str; 4] = ["AWS_", "AZURE_", "GCE_", "GOOGLE_"];

/// Those that are not empty.
#[derive(Clone, Default)]
pub(crate) struct CloudVariables(BTreeMap<String, String>);

impl CloudVariables {
    pub(crate) fn of(environment: &BTreeMap<String, String>) -> Self {
        let mut own = BTreeMap::new();
        for (name, value) in environment {
            if PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && !value.trim().is_empty() {
                own.insert(name.clone(), value.trim().to_owned());
            }
        }
        Self(own)
    }

    pub(super) fn get(&self, name: &str) -> Option<String> {
        self.0.get(name).cloned()
    }

    pub(super) fn checked(&self, name: &str, check: Check) -> Result<Option<String>, String> {
        let Some(value) = self.get(name) else { return Ok(None) };
        check(&value).map_err(|reason| format!("environment variable {name}: {reason}"))?;
        Ok(Some(value))
    }

    /// A variable that this source of credentials needs.
    pub(super) fn required(&self, source: &str, name: &str, check: Check) -> Result<String, String> {
        self.checked(name, check)?.ok_or_else(|| {
            format!("{CREDENTIALS}={source} needs the environment variable {name}, which is not set")
        })
    }
}

/// Shows only the names.
impl fmt::Debug for CloudVariables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}
