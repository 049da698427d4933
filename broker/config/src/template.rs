//! The annotated example configuration file.

use std::fmt::Write as _;

use metadata::node_settings::NODE_SETTINGS;

use super::{CLIENT_SETTINGS, Kind, SETTINGS, Scope, find};

/// Generates `deploy/alluvium.toml`: every setting with its description and default, commented out.
pub fn annotated() -> String {
    let mut text = String::from(
        "# Settings for `alluvium server`, named as in Kafka. Every value shown is the default: uncomment a line to \
         change it.\n# Precedence, highest first: flag, --set key=value, environment variable \
         (ALLUVIUM_LOG_RETENTION_MS for\n# log.retention.ms), this file, default. In strings, \"${NAME}\" and \
         \"${NAME:default}\" expand to an environment\n# variable. Unknown setting names are errors. The [client] \
         table at the end configures the client commands.\n# You can use Kafka's server.properties instead of this \
         file (-c FILE).\n#\n# Unless a setting has \"Scope: node\", the cluster has one value of it. That changes when all \
         nodes state the same\n# new one, or with `alluvium cluster config set`.\n",
    );
    for setting in SETTINGS {
        text.push('\n');
        for line in wrap(setting.meaning, 118) {
            let _ = writeln!(text, "# {line}");
        }
        match setting.kind {
            Kind::OneOf(words) => {
                let _ = writeln!(text, "# One of {}.", words.join(", "));
            }
            Kind::Integer { min, max } if max < i64::MAX => {
                let _ = writeln!(text, "# From {min} to {max}.");
            }
            Kind::Integer { min: i64::MIN, .. } => {}
            Kind::Integer { min, .. } => {
                let _ = writeln!(text, "# At least {min}.");
            }
            Kind::Double { min, max: f64::MAX } => {
                let _ = writeln!(text, "# At least {min}.");
            }
            Kind::Double { min, max } => {
                let _ = writeln!(text, "# From {min} to {max}.");
            }
            Kind::Bool | Kind::Text | Kind::List => {}
        }
        match setting.scope {
            Scope::Node if setting.has_effect => text.push_str("# Scope: node.\n"),
            Scope::Fixed => text.push_str("# Scope: cluster, read at a node's start.\n"),
            Scope::Node | Scope::Cluster => {}
        }
        if !setting.has_effect {
            text.push_str("# Validated and reported for compatibility with tools, but has no effect.\n");
        }
        let bare = matches!(setting.kind, Kind::Integer { .. } | Kind::Double { .. } | Kind::Bool);
        // A number with an exponent would be shown with all its digits.
        let quoted = !bare || setting.default.is_empty() || setting.default.contains('E');
        let quote = if quoted { "\"" } else { "" };
        let _ = writeln!(text, "#\"{}\" = {quote}{}{quote}", setting.name, setting.default);
    }
    text.push_str(
        "\n# Dynamic cluster settings. These are not read from this file; use: alluvium cluster config set NAME=VALUE\n",
    );
    for setting in NODE_SETTINGS.iter().filter(|it| find(it.name).is_none()) {
        let _ = writeln!(text, "# - {} (default: {})", setting.name, setting.default);
        for line in wrap(setting.meaning, 116) {
            _ = writeln!(text, "#   {line}");
        }
    }
    text.push_str("\n#[client]\n");
    for setting in CLIENT_SETTINGS {
        let _ = writeln!(text, "\n# {}\n#\"{}\" = \"{}\"", setting.meaning, setting.name, setting.default);
    }
    text
}

fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last().map_or(0, String::len);
        if line > 0 && line + 1 + word.len() > width {
            lines.push(String::new());
        }
        if let Some(line) = lines.last_mut() {
            if !line.is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }
    }
    lines
}
