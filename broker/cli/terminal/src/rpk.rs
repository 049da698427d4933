//! Names the equivalent of a command of Redpanda's `rpk` that is spelled differently here.
//!
//! These commands are not aliases, because their flags and defaults differ, and a script would do something else
//! without notice.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};

/// The words of an rpk command, and those of its equivalent.
const EQUIVALENTS: &[(&str, &str)] = &[
    ("acl user", "user"),
    ("cluster config edit", "cluster config set"),
    ("cluster config export", "cluster export"),
    ("cluster config import", "cluster apply"),
    ("cluster config list", "cluster config get"),
    ("cluster config status", "cluster config get"),
    ("cluster logdirs", "topic describe"),
    ("cluster metadata", "cluster info"),
    ("cluster partitions", "topic describe"),
    ("cluster partitions balance", "cluster balance"),
    ("cluster partitions move", "cluster reassign"),
    ("cluster partitions move-status", "cluster moves"),
    ("cluster quotas", "quota"),
    ("cluster quotas alter", "quota set"),
    ("cluster quotas describe", "quota list"),
    ("cluster status", "cluster info"),
    ("cluster storage", "tier"),
    ("cluster txn", "transaction"),
    ("container", "demo"),
    ("debug bundle", "bundle"),
    ("generate shell-completion", "generate completions"),
    ("group offset-delete", "group delete-offsets"),
    ("profile current", "profile show"),
    ("profile edit", "profile set"),
    ("profile print", "profile show"),
    ("redpanda admin brokers", "cluster info"),
    ("redpanda admin brokers decommission", "cluster decommission"),
    ("redpanda start", "server"),
    ("registry", "schema"),
    ("registry compatibility-level", "schema config"),
    ("registry mode", "schema mode"),
    ("registry schema check-compatibility", "schema check"),
    ("registry schema create", "schema register"),
    ("registry schema delete", "schema delete"),
    ("registry schema get", "schema get"),
    ("registry schema list", "schema list"),
    ("registry subject delete", "schema delete"),
    ("registry subject list", "schema list"),
    ("security acl", "acl"),
    ("security user", "user"),
    ("security user update", "user create --replace"),
    ("shadow", "mirror"),
    ("topic alter-config", "topic config set"),
    ("topic consume", "consume"),
    ("topic describe-storage", "tier status"),
    ("topic produce", "produce"),
    ("topic trim-prefix", "topic trim"),
    ("version", "--version"),
];

/// If clap's error is about a word of an rpk command, replaces its suggestions with that command's equivalent.
pub fn suggest_equivalent(error: &mut clap::Error, arguments: &[OsString]) {
    let Some(ContextValue::String(unknown)) = error.get(ContextKind::InvalidSubcommand) else { return };

    let is_typed = |command: &str| {
        // Global flags may stand between the words.
        let mut rest = arguments.iter();
        command.split(' ').any(|word| word == unknown)
            && command.split(' ').all(|word| rest.any(|argument| argument == word))
    };
    let typed = EQUIVALENTS.iter().filter(|(command, _)| is_typed(command));
    let Some((command, equivalent)) = typed.max_by_key(|(command, _)| command.len()) else { return };

    let tip = format!("for rpk's '{command}', use 'alluvium {equivalent}'");
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
}
