//! Tests the examples in `broker/HTTP.md` and the web console against `alluvium demo`, using the Python `requests`
//! library and a real Chromium.

use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::support::{
    broker::program,
    toolchain::{self, run_checked},
};

struct Demo(Child);

impl Drop for Demo {
    fn drop(&mut self) {
        _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        _ = self.0.wait();
    }
}

#[test]
#[ignore = ".ci/run interop"]
fn scripts_and_browsers_work_against_the_demo() {
    let mut command = Command::new(program());
    command
        .args(["demo", "--port", "0", "--rate", "20"])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut demo = Demo(command.spawn().expect("the demo"));
    let mut banner =
        BufReader::new(demo.0.stdout.as_mut().expect("its output")).lines().map_while(Result::ok);
    let base = banner
        .find_map(|line| Some(line.split_once("Console: ")?.1.to_owned()))
        .expect("the console's address");
    let manual = include_str!("../../broker/HTTP.md").replace("http://127.0.0.1:8082", &base);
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
    node.arg(toolchain::sources().join("js/console.cjs"))
        .args([&base, concat!(env!("CARGO_TARGET_TMPDIR"), "/console")]);
    assert_eq!(run_checked(&mut node, example("html")).stdout, "ok\n");
}
