//! Checks a schema against the earlier versions of its subject, as the subject's compatibility level requires.

use std::time::Duration;

use super::candidate::{Candidate, Unparsable};
use crate::{
    Problem, Schema, Stopwatch,
    compatibility::MAX_PROBLEMS,
    registry::{Attachment, Code, Config, Image, NewSchema, RegistryError, Version, Wanted},
    tree::Value,
};

/// The time for comparing a schema with all versions of its subject.
const TIME_LIMIT: Duration = Duration::from_secs(5);

impl Image {
    /// Returns the problems that `new` has with one version, or else with those that the subject's compatibility level
    /// covers.
    pub fn check(
        &self,
        subject: &str,
        new: &NewSchema,
        with: Option<Wanted>,
    ) -> Result<Vec<String>, RegistryError> {
        let candidate = self.candidate(new, Unparsable::Reject)?;

        let only = match with {
            None => None,
            // A subject without versions is not an error here, because every schema is compatible with it.
            Some(Wanted::Latest) => self.versions(subject, false).next_back(),
            Some(wanted) => {
                let version = self.version(subject, wanted, false);
                Some(version.map_err(|error| Code::VERSION_NOT_FOUND.because(error.message))?)
            }
        };
        Ok(self.compatibility_problems(subject, &candidate, only))
    }

    /// Compares a candidate with the version `only`, or else with those of its compatibility group, latest first.
    pub(super) fn compatibility_problems(
        &self,
        subject: &str,
        candidate: &Candidate,
        only: Option<&Version>,
    ) -> Vec<String> {
        let config = self.config(Some(subject));
        let stopwatch = Stopwatch::start();
        let level = config.level();
        let Some(new) = &candidate.schema else { return Vec::new() };
        if !level.is_backward && !level.is_forward {
            return Vec::new();
        }

        let group = group_of(candidate.metadata.as_ref(), &config);
        let is_compared = |version: &&Version| match only {
            Some(only) => version.number == only.number,
            None => group.is_none() || group == group_of(version.entry.metadata.as_ref(), &config),
        };
        let max_versions = if level.is_transitive { usize::MAX } else { 1 };

        let mut problems = Vec::new();
        for version in self.versions(subject, false).rev().filter(is_compared).take(max_versions) {
            let number = version.number;
            if problems.len() >= MAX_PROBLEMS || stopwatch.elapsed() > TIME_LIMIT {
                // A check that runs out of time must not pass.
                if problems.is_empty() {
                    problems.push(format!("version {number}: {}", Problem::too_complex()));
                }
                break;
            }

            match self.parse(&version.entry) {
                Ok(old) => problems.extend(problems_between(new, &old, number, &config)),
                Err(reason) => {
                    problems.push(format!(
                        "version {number}: {reason}; delete that version, or use the level NONE"
                    ));
                }
            }
        }
        problems
    }
}

/// Compares a new schema with the version `number`, in the directions that the level requires.
fn problems_between(new: &Schema, old: &Schema, number: i32, config: &Config) -> Vec<String> {
    let level = config.level();
    let mut problems = Vec::new();

    if level.is_backward {
        for problem in new.problems_reading(old, config.policy()) {
            problems.push(format!("with version {number} as the writer: {problem}"));
        }
    }
    if level.is_forward {
        for problem in old.problems_reading(new, config.policy()) {
            problems.push(format!("with version {number} as the reader: {problem}"));
        }
    }
    problems
}

/// The compatibility group of a schema: the value of the metadata property that the config names. Only versions of the
/// same group are compared.
///
/// Returns `None` if the config has no groups, or it is in none.
fn group_of(metadata: Option<&Attachment>, config: &Config) -> Option<Value> {
    let property = config.group_property()?;
    metadata?.properties().get(property).cloned()
}
