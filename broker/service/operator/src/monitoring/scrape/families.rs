//! Prometheus's text format, for the metrics that are computed at scrape time.

use std::{
    collections::BTreeMap,
    fmt::{Display, Write as _},
};

/// Metrics that are computed at scrape time, by name.
#[derive(Default)]
pub(super) struct Families(BTreeMap<&'static str, Family>);

impl Families {
    pub(super) fn gauge(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&str, &str)],
        value: impl Display,
    ) {
        self.add(name, "gauge", help, labels, value);
    }

    pub(super) fn counter(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&str, &str)],
        value: impl Display,
    ) {
        self.add(name, "counter", help, labels, value);
    }

    pub(super) fn write(self, out: &mut String) {
        for (name, Family { kind, help, samples }) in self.0 {
            let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
            out.push_str(&samples);
        }
    }

    fn add(
        &mut self,
        name: &'static str,
        kind: &'static str,
        help: &'static str,
        labels: &[(&str, &str)],
        value: impl Display,
    ) {
        let family = self.0.entry(name).or_insert_with(|| Family { kind, help, samples: String::new() });
        let out = &mut family.samples;
        out.push_str(name);

        for (index, (label, value)) in labels.iter().enumerate() {
            out.push(if index == 0 { '{' } else { ',' });
            out.push_str(label);
            out.push_str("=\"");
            if value.contains(['\\', '"', '\n']) {
                out.push_str(&escape(value));
            } else {
                out.push_str(value);
            }
            out.push('"');
        }
        if !labels.is_empty() {
            out.push('}');
        }

        let _ = writeln!(out, " {value}");
    }
}

struct Family {
    kind: &'static str,
    help: &'static str,
    /// One line for each sample.
    samples: String,
}

/// Escapes a label value. Line feed is the only control character that the Prometheus format can escape, so the others
/// are written as literal text such as `\u{1b}`. If a value already contains `\u{`, that backslash is written as
/// `\u{5c}`, so that distinct values stay distinct.
fn escape(value: &str) -> String {
    let value = value.replace("\\u{", "\\u{5c}u{").replace('\r', "\\u{d}");
    alluvium_formats::printable::lines(&value).replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_printable_and_stay_distinct() {
        assert_eq!(escape("a\"ä\\\n\u{1b}[2J\r"), r#"a\"ä\\\n\\u{1b}[2J\\u{d}"#);
        assert_ne!(escape("\u{1b}"), escape(r"\u{1b}"));
    }
}
