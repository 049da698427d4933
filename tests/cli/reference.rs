//! Checks that `deploy/manual/reference/commands.md` and `deploy/manual/reference/metrics.md` list exactly the commands, global flags and metrics that
//! the binary has.

use std::{collections::BTreeSet, fs, path::Path};

use super::{Broker, run_ok};
use crate::support::broker::http_get;

const COMMANDS: &str = include_str!("../../deploy/manual/reference/commands.md");
const MONITORING: &str = include_str!("../../deploy/manual/reference/metrics.md");

type Names = BTreeSet<String>;

#[test]
fn every_command_and_global_flag_is_documented() {
    let global = help_flags(&run_ok("--help").stdout);
    let documented = table_rows(COMMANDS, "Global flags").iter().flat_map(|row| long_flags(row[0])).collect();
    assert_same(&documented, &global);

    let documented = list_items(COMMANDS, "Commands").into_iter().map(str::to_owned).collect();
    assert_same(&documented, &commands(""));
}

#[test]
fn every_exit_code_is_documented() {
    let help = run_ok("--help").stdout;
    let (_, rest) = help.split_once("Exit codes:").expect("the exit codes");
    let (sentence, _) = rest.split_once('.').expect("a full stop");
    let codes = sentence.split_whitespace().filter(|word| word.parse::<u8>().is_ok());
    assert_same(&first_column(COMMANDS, "Exit codes"), &codes.map(str::to_owned).collect());
}

/// Collects metric names from both a `/metrics` scrape and the source code: a scrape omits metrics without samples, and
/// the source omits metrics that the `prometheus` crate defines.
#[test]
fn every_metric_is_documented() {
    let broker = Broker::ephemeral();
    let scrape = http_get(&broker.admin, "/metrics");
    let scraped = scrape.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let mut metrics: Names = scraped.map(str::to_owned).collect();

    let service = Path::new(env!("CARGO_MANIFEST_DIR")).join("service");
    let submodules = fs::read_dir(service.join("operator/src/monitoring/scrape"))
        .expect("the module")
        .map(|entry| entry.expect("an entry").path());
    let modules = ["core/src/metrics.rs", "operator/src/monitoring/scrape.rs"].map(|file| service.join(file));
    for file in submodules.chain(modules) {
        let source = fs::read_to_string(file).expect("a source file");
        metrics.extend(source.split('"').filter(|text| is_metric_name(text)).map(str::to_owned));
    }

    let mut documented = Names::new();
    for series in list_items(MONITORING, "Metrics") {
        let name = series.split_once('{').map_or(series, |(name, _labels)| name);
        documented.insert(name.to_owned());
    }
    assert_same(&documented, &metrics);
}

fn is_metric_name(text: &str) -> bool {
    (text.starts_with("alluvium_") || text.starts_with("kafka_"))
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// The runnable commands at or below `command`: `topic list`, `topic config get`, ...
fn commands(command: &str) -> Names {
    let help = run_ok(&format!("{command} --help")).stdout;
    let mut names = Names::new();
    let Some((_, list)) = help.split_once("\nCommands:\n") else {
        names.insert(command.to_owned());
        return names;
    };
    for line in list.lines().take_while(|line| !line.is_empty()).filter(|line| indent(line) == 2) {
        let name = line.split_whitespace().next().expect("a subcommand");
        if name != "help" {
            names.extend(commands(format!("{command} {name}").trim_start()));
        }
    }
    names
}

/// The long flags that a help text defines. Descriptions, which may mention other flags, are indented further.
fn help_flags(help: &str) -> Names {
    help.lines()
        .filter(|line| matches!(indent(line), 2 | 6) && line.trim_start().starts_with('-'))
        .flat_map(long_flags)
        .collect()
}

fn indent(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

fn long_flags(text: &str) -> Names {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    words.filter(|word| word.starts_with("--")).map(str::to_owned).collect()
}

/// The text under a second-level heading.
fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    page.split("\n## ").find(|section| section.lines().next() == Some(heading)).expect(heading)
}

/// The code spans that begin the list items under a second-level heading.
fn list_items<'a>(page: &'a str, heading: &str) -> Vec<&'a str> {
    section(page, heading).lines().filter_map(|line| line.strip_prefix("- `")?.split('`').next()).collect()
}

/// The body rows of all tables under a second-level heading, split into cells.
fn table_rows<'a>(page: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let tables = section(page, heading).split("\n\n").filter(|block| block.starts_with('|'));
    let rows = tables.flat_map(|table| table.lines().skip(2));
    rows.map(|row| row.split('|').skip(1).map(str::trim).collect()).collect()
}

fn first_column(page: &str, heading: &str) -> Names {
    table_rows(page, heading).iter().map(|row| row[0].trim_matches('`').to_owned()).collect()
}

#[track_caller]
fn assert_same(documented: &Names, actual: &Names) {
    let missing: Vec<_> = actual.difference(documented).collect();
    let stale: Vec<_> = documented.difference(actual).collect();
    assert!(
        missing.is_empty() && stale.is_empty(),
        "not documented: {missing:?}; not in the binary: {stale:?}"
    );
}
