//! What the command line suggests for a mistyped command or flag.

use super::{rows, run, run_ok, topic};

/// The parts of names that no suggestion may have.
const DESTRUCTIVE: [&str; 23] = [
    "delete",
    "'rm'",
    "detach",
    "purge",
    "trim",
    "abort",
    "seek",
    "reset",
    "unset",
    "close",
    "cancel",
    "decommission",
    "recover",
    "restore",
    "failover",
    "take-over",
    "--yes",
    "--force",
    "--repair",
    "--replace",
    "--permanent",
    "--accept-loss",
    "--deny",
];

/// Commands that have `--yes` for some of their arguments, although their names promise no loss.
const NEUTRAL: [&str; 8] = ["set", "create", "config", "copy", "import", "doctor", "features", "balance"];

fn tips(line: &str) -> String {
    let ran = run(line);
    assert_eq!(ran.code, 2, "{line}: {ran:?}");
    ran.stderr.lines().filter(|line| line.contains("tip:") && line.contains("exist")).collect()
}

fn assert_harmless(line: &str) -> String {
    let tips = tips(line);
    let others = tips.replace("'undelete'", "");
    assert!(!DESTRUCTIVE.iter().any(|name| others.contains(name)), "{line}: {tips}");
    tips
}

#[test]
fn a_harmless_word_gets_no_destructive_suggestion() {
    for line in [
        "group select",
        "topic detail",
        "tier detail",
        "queue peek",
        "transaction about",
        "client clone",
        "cluster recent",
        "doctor --report",
        "user create ann --replay",
        "topic --yet delete orders",
    ] {
        assert_harmless(line);
    }
    assert!(!run("doctor --report").stderr.contains("--repair"), "nor does the usage line name it");

    assert!(tips("topic lst").contains("'list'"));
    assert!(tips("topic delete orders --dryrun").contains("'--dry-run'"));
}

#[test]
fn a_command_of_rpk_gets_its_equivalent() {
    for (line, equivalent) in [
        ("topic consume orders -n 1", "consume"),
        ("topic -O json produce orders", "produce"),
        ("topic alter-config orders --set retention.ms=1", "topic config set"),
        ("topic trim-prefix orders --offset 5", "topic trim"),
        ("group offset-delete billing", "group delete-offsets"),
        ("registry", "schema"),
        ("registry schema create orders-value --schema a.avsc", "schema register"),
        ("security user update ann", "user create --replace"),
        ("cluster metadata", "cluster info"),
        ("cluster partitions move-status", "cluster moves"),
        ("cluster config export", "cluster export"),
        ("debug bundle", "bundle"),
    ] {
        let ran = run(line);
        let tips: Vec<&str> = ran.stderr.lines().filter(|line| line.contains("tip:")).collect();
        assert_eq!((ran.code, tips.len()), (2, 1), "{line}: {ran:?}");
        assert!(tips[0].ends_with(&format!("use 'alluvium {equivalent}'")), "{line}: {ran:?}");
        run_ok(&format!("{equivalent} --help"));
    }
    assert!(!run("topic lst consume").stderr.contains("rpk"));
}

/// Misspells every command and each destructive flag.
#[test]
#[ignore = ".ci/run long"]
fn no_command_suggests_a_destructive_name() {
    let mut commands = vec![String::new()];
    let mut confirming = 0;
    while let Some(command) = commands.pop() {
        let help = run_ok(&format!("{command} --help")).stdout;
        let flags = DESTRUCTIVE.iter().filter(|name| name.starts_with("--") && help.contains(*name));
        for flag in flags {
            assert_harmless(&format!("{command} {flag}x"));
        }

        if !command.is_empty() {
            let tips = assert_harmless(&format!("{command}x"));
            let name = command.rsplit(' ').next().expect("a name");
            if help.contains("-y, --yes") && !NEUTRAL.contains(&name) {
                assert!(!tips.contains(&format!("'{name}'")), "{command} asks for confirmation: {tips}");
                confirming += 1;
            }
        }

        let (_, list) = help.split_once("\nCommands:\n").unwrap_or_default();
        for line in list.lines().take_while(|line| !line.is_empty()) {
            let name = line.split_whitespace().next().expect("a name");
            if !line.starts_with("   ") && name != "help" {
                commands.push(format!("{command} {name}"));
            }
        }
    }
    assert!(confirming >= 20, "only {confirming} commands ask");
}

#[test]
fn reset_is_an_alias_of_seek() {
    topic("aliased", 4);
    for alias in ["reset", "reset-offsets"] {
        let group =
            run_ok(&format!("group {alias} aliased --topics aliased --to end --create --dry-run -O json"));
        assert_eq!(rows(&group).len(), 2);

        let queue = run_ok(&format!("queue {alias} aliased-queue aliased --to start --create -O json"));
        assert_eq!(rows(&queue).len(), 2);
    }
}
