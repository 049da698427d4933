//! Names the commit that is being built: `ALLUVIUM_COMMIT` if it is set, or else the checkout's HEAD. Also chooses
//! how a dev build is linked.

use std::{env, path::Path, process::Command};

fn main() {
    println!("cargo::rerun-if-env-changed=ALLUVIUM_COMMIT");
    let given = env::var("ALLUVIUM_COMMIT").ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(head).unwrap_or_else(|| "unknown".to_owned());
    // Cargo also passes this variable to the programs that it runs, and a broker warns of unknown `ALLUVIUM_` variables.
    println!("cargo::rustc-env=BUILT_FROM_COMMIT={commit}");
    // Relocating an unoptimized binary takes much of a short command's time, and the tests run thousands of them.
    let is_set = |name: &str, value: &str| env::var(name).is_ok_and(|it| it == value);
    let is_static = env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|it| it.contains("crt-static"));
    if is_set("PROFILE", "debug") && is_set("TARGET", "x86_64-unknown-linux-gnu") && !is_static {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}

fn head() -> Option<String> {
    for name in ["HEAD", "refs/heads", "reftable"] {
        let path = rev_parse(["--git-path", name])?;
        // Cargo would run this script on every build if the path were missing.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    rev_parse(["--short=8", "HEAD"])
}

/// Names the Git directory, so that a copy of the sources in another repository does not report that one's commit.
fn rev_parse(arguments: [&str; 2]) -> Option<String> {
    let output =
        Command::new("git").args(["--git-dir=../.git", "rev-parse"]).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
