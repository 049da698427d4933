//! The settings that a broker gets from the command lines and variables of the image, Compose and the systemd unit.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, SystemTime},
};

use tempfile::TempDir;

use super::{Broker, CliOutput, rows};
use crate::support::broker::program;

const DOCKERFILE: &str = include_str!("../../deploy/docker/Dockerfile");
const COMPOSE: &str = include_str!("../../deploy/docker/compose.yaml");
const UNIT: &str = include_str!("../../deploy/alluvium.service");

/// A way to start a broker, whose data directory is moved into a temporary one.
struct Package {
    home: TempDir,
    variables: Vec<String>,
    command: Vec<String>,
}

fn after<'a>(file: &'a str, start: &'a str) -> impl Iterator<Item = &'a str> {
    file.lines().filter_map(move |line| line.strip_prefix(start))
}

fn words<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<String> {
    lines.flat_map(str::split_whitespace).map(str::to_owned).collect()
}

impl Package {
    fn new(variables: Vec<String>, command: Vec<String>) -> Self {
        Self { home: tempfile::tempdir().expect("a directory"), variables, command }
    }

    fn image() -> Self {
        let command = after(DOCKERFILE, "CMD ").next().expect("a CMD");
        Self::new(words(after(DOCKERFILE, "ENV ")), serde_json::from_str(command).expect("a list"))
    }

    fn image_with(command: &str) -> Self {
        Self { command: words(command.lines()), ..Self::image() }
    }

    fn first_node_of_compose() -> Self {
        let (_, rest) = COMPOSE.split_once("command: [").expect("a command");
        let (list, _) = rest.split_once("]\n").expect("its end");
        let items = list.split_whitespace().map(|item| item.trim_end_matches(',').trim_matches('"'));
        Self { command: words(items), ..Self::image() }
    }

    fn unit() -> Self {
        Self::new(Vec::new(), words(after(UNIT, "ExecStart=alluvium ")))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn write_file(&self, text: &str) {
        fs::write(self.path("alluvium.toml"), text).expect("a file");
    }

    /// Runs the command with `--check-config`, which opens no port.
    fn check(&self, variables: &[&str]) -> CliOutput {
        let volume = self.path("volume").display().to_string();
        let moved = |text: &str| text.replace("/data", &volume).replace("%S/alluvium", &volume);

        let mut server = Command::new(program());
        server.env_clear().current_dir(self.home.path());
        for variable in self.variables.iter().map(String::as_str).chain(variables.iter().copied()) {
            let (name, value) = variable.split_once('=').expect("NAME=VALUE");
            server.env(name, moved(value));
        }
        server.args(self.command.iter().map(|word| moved(word))).args(["--check-config", "-O", "json"]);

        let output = server.output().expect("the program");
        CliOutput {
            code: output.status.code().expect("an exit code"),
            stdout: String::from_utf8(output.stdout).expect("UTF-8"),
            stderr: String::from_utf8(output.stderr).expect("UTF-8"),
        }
    }

    fn settings(&self, variables: &[&str]) -> BTreeMap<String, String> {
        let checked = self.check(variables);
        assert_eq!(checked.code, 0, "{checked:?}");

        let text = |cell: &serde_json::Value| cell.as_str().expect("text").to_owned();
        rows(&checked).iter().map(|row| (text(&row["setting"]), text(&row["value"]))).collect()
    }
}

fn run_broker_on(data: &Path) {
    let mut broker = Broker::on(data, &["--set", "wal.file.bytes=1048576"]);
    broker.terminate();
    assert!(broker.wait().success());
}

#[test]
fn variables_and_files_override_the_defaults_of_every_package() {
    for package in [Package::image(), Package::first_node_of_compose(), Package::unit()] {
        assert_eq!(Path::new(&package.settings(&[])["log.dir"]), package.path("volume"));
        assert_eq!(package.check(&[]).stderr, "");

        let secured = package.settings(&["ALLUVIUM_LISTENERS=SASL_PLAINTEXT://127.0.0.1:9092"]);
        assert_eq!(secured["listeners"], "SASL_PLAINTEXT://127.0.0.1:9092");
        assert_eq!(secured["advertised.listeners"], "");

        let advertised = package.settings(&["ALLUVIUM_ADVERTISED_LISTENERS=PLAINTEXT://broker:9092"]);
        assert_eq!(advertised["advertised.listeners"], "PLAINTEXT://broker:9092");

        package.write_file("log.dir = 'other'\nhttp.bind = 'loopback'\nadmin.listen = '127.0.0.1:1'\n");
        let settings = package.settings(&[]);
        assert_eq!(settings["log.dir"], "other");
        assert_eq!(settings["http.bind"], "loopback");
        assert_eq!(settings["admin.listen"], "127.0.0.1:1");
    }

    let defaults = Package::image().settings(&[]);
    assert_eq!(defaults["advertised.listeners"], "PLAINTEXT://localhost:9092");
    assert_eq!(defaults["http.listen"], "0.0.0.0:8082");
}

#[test]
fn another_command_for_the_image_keeps_the_volume_and_opens_no_other_port() {
    let package = Package::image_with("server --listen PLAINTEXT://127.0.0.1:9092");
    let settings = package.settings(&[]);
    assert_eq!(Path::new(&settings["log.dir"]), package.path("volume"));
    assert_eq!(settings["admin.listen"], "127.0.0.1:9644");

    // An earlier image gave this command the built-in directory.
    run_broker_on(&package.path("alluvium-data"));
    assert_eq!(package.settings(&[])["log.dir"], "./alluvium-data");
    assert!(package.check(&[]).stderr.contains("log.dir stays ./alluvium-data"));
}

#[test]
fn an_upgrade_does_not_start_on_a_directory_that_a_flag_used_to_hide() {
    let mut package = Package::unit();
    let (volume, other) = (package.path("volume"), package.path("other"));
    run_broker_on(&volume);
    package.write_file("log.dir = 'other'");

    let empty = package.check(&[]);
    assert_eq!(empty.code, 2, "{empty:?}");
    assert!(format!("{empty:?}").contains("log.dir is other, which has no data"), "{empty:?}");

    run_broker_on(&other);
    let last_round = File::options().write(true).open(other.join("last-round")).expect("the file");
    last_round.set_modified(SystemTime::now() - Duration::from_secs(3600)).expect("a time");
    assert!(format!("{:?}", package.check(&[])).contains("which has older data"));

    fs::remove_dir_all(&other).expect("a removal");
    fs::rename(&volume, &other).expect("a move");
    assert_eq!(package.settings(&[])["log.dir"], "other");

    fs::rename(&other, &volume).expect("a move");
    package.command.extend(["--data-dir".to_owned(), "other".to_owned()]);
    assert_eq!(package.settings(&[])["log.dir"], "other");
}

#[test]
fn a_flag_that_hides_another_value_gets_a_warning() {
    let package = Package::image_with(
        "server --listen PLAINTEXT://127.0.0.1:1 --node-id 7 --set num.partitions=2 --set otlp.headers=key=new-secret",
    );
    package.write_file("num.partitions = 3\nnode.id = 7\notlp.headers = 'key=old-secret'\n");

    let warnings = package.check(&["ALLUVIUM_LISTENERS=SASL_PLAINTEXT://127.0.0.1:1"]).stderr;
    for expected in [
        "ALLUVIUM_LISTENERS: listeners = 'SASL_PLAINTEXT://127.0.0.1:1' is ignored, because --listen sets it",
        "alluvium.toml: num.partitions = '3' is ignored, because --set sets it to '2'",
        "otlp.headers = '[hidden]' is ignored",
    ] {
        assert!(warnings.contains(expected), "{warnings}");
    }
    assert!(!warnings.contains("node.id") && !warnings.contains("secret"), "{warnings}");
}
