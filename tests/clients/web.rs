//! Tests the examples in `broker/HTTP.md` against `alluvium demo`, using the Python `requests` library and a real
//! Chromium.

use std::process::Command;

use crate::{
    console::Demo,
    support::toolchain::{self, run_checked},
};

#[test]
#[ignore = ".ci/run interop"]
fn scripts_and_browsers_work_against_the_demo() {
    let demo = Demo::start(&["--rate", "20"]);
    let base = &demo.base;
    let manual = include_str!("../../broker/HTTP.md").replace("http://127.0.0.1:8082", base);
    let example = |language: &str| {
        manual.split("```").find_map(|block| block.strip_prefix(language)).expect("an example").trim()
    };
    let curled = run_checked(Command::new("sh").arg("-e").env("no_proxy", "*"), example("sh")).stdout;
    assert!(curled.contains(r#""value":"hello""#) && curled.ends_with(r#"{"failed":[]}"#), "{curled}");
    let python = toolchain::requests();
    assert_eq!(example("python").lines().count(), 5);
    assert_eq!(
        run_checked(Command::new(python).env("no_proxy", "*"), example("python")).stdout,
        "resize cat.png True\n"
    );
    let mut node = toolchain::browser();
    node.arg(toolchain::sources().join("js/console/run.cjs")).args([
        "manualPage",
        base,
        concat!(env!("CARGO_TARGET_TMPDIR"), "/console"),
    ]);
    assert_eq!(run_checked(&mut node, example("html")).stdout, "ok\n");
}
