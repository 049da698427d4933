//! Runs the checks of `deploy/` with the binary under test.

use std::process::Command;

use crate::support::broker::{program, without_test_variables};

fn script(name: &str) -> Command {
    let mut command = Command::new(format!("{}/../deploy/{name}", env!("CARGO_MANIFEST_DIR")));
    without_test_variables(&mut command);
    command
}

#[track_caller]
fn assert_succeeds(command: &mut Command) {
    let output = command.output().expect("running the script");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

#[test]
#[ignore = ".ci/run system"]
fn each_package_installs_and_runs() {
    assert_succeeds(
        script("try-install").arg("--binary").arg(program()).args(["wheel", "archive", "debian"]),
    );
}

#[test]
#[ignore = ".ci/run system"]
fn the_chart_the_alerts_and_the_dashboard_are_valid() {
    assert_succeeds(script("check").env("ALLUVIUM_TEST_PROGRAM", program()));
}
