//! Tests of `alluvium generate`: shell completions and man pages.

use std::process::Command;

use super::{rows, run, run_ok, shared, topic};

/// The shell completions that `alluvium` offers for the last of `words`.
fn completed(words: &str) -> Vec<String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_alluvium"));
    command.env("COMPLETE", "bash").env("ALLUVIUM_BROKERS", shared()).env("_CLAP_IFS", "\n");
    command.env("_CLAP_COMPLETE_INDEX", (words.split(' ').count() - 1).to_string());
    let output = command.args(["--"]).args(words.split(' ')).output().expect("the exit status");
    assert!(output.status.success(), "{words}: {output:?}");
    String::from_utf8(output.stdout).expect("UTF-8").lines().map(|line| line.trim().to_owned()).collect()
}

#[test]
fn bash_completes_commands_options_topics_and_groups() {
    topic("completed-topic", 2);
    run_ok("consume completed-topic -g completing-group -e -f %v\\n");
    for (words, offered) in [
        ("alluvium top", "topic"),
        ("alluvium topic of", "offsets"),
        ("alluvium topic create --part", "--partitions"),
        ("alluvium topic describe completed-", "completed-topic"),
        ("alluvium consume completed-", "completed-topic"),
        ("alluvium group lag completing-", "completing-group"),
    ] {
        assert_eq!(completed(words), [offered], "{words}");
    }
    assert!(completed("alluvium topic create completed-").is_empty(), "that topic exists already");

    // Load the generated script into bash. It calls the `alluvium` on the PATH.
    let folder = tempfile::tempdir().expect("a directory");
    let script = folder.path().join("alluvium.bash");
    std::fs::write(&script, run_ok("generate completions bash").stdout).expect("writing");
    let program = std::path::Path::new(env!("CARGO_BIN_EXE_alluvium"));
    let path = format!("{}:{}", program.parent().expect("a directory").display(), env!("PATH"));
    let complete = r#"source "$0" && COMP_WORDS=(alluvium topic des) COMP_CWORD=2 COMP_TYPE=9 &&
        "$(complete -p alluvium | sed -E 's/.*-F ([^ ]+) .*/\1/')" alluvium des topic && echo "${COMPREPLY[@]}""#;
    let output =
        Command::new("bash").args(["-c", complete]).arg(&script).env("PATH", path).output().expect("bash");
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "describe", "{output:?}");
}

/// Every supported shell has a script. The error for an unknown shell lists the supported ones.
#[test]
fn each_shell_has_completions() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let script = run_ok(&format!("generate completions {shell}")).stdout;
        assert!(script.contains("alluvium") && script.contains("COMPLETE"), "{shell}: {script}");
        assert_eq!(rows(&run_ok(&format!("generate completions {shell} -O json")))[0]["script"], script);
    }
    let ran = run("generate completions cmd");
    assert_eq!(ran.code, 2, "{ran:?}");
    assert!(ran.stderr.contains("fish"), "{ran:?}");
}

/// There is a manual page for each command, with its options.
#[test]
fn each_command_has_a_manual_page() {
    let folder = tempfile::tempdir().expect("a directory");
    let into = folder.path().join("man1");
    let written = rows(&run_ok(&format!("generate man {} -O json", into.display())));
    assert_eq!(written.len(), std::fs::read_dir(&into).expect("the directory").count());
    let page = |name: &str| std::fs::read_to_string(into.join(name)).expect(name);
    assert!(page("alluvium.1").contains("alluvium\\-topic(1)"), "{}", page("alluvium.1"));
    let create = page("alluvium-topic-create.1");
    assert!(create.starts_with(".") && create.contains("if\\-not\\-exists"), "{create}");
    assert_eq!(run_ok("generate man").stdout, page("alluvium.1"));

    let ran = run("generate man /dev/null/pages");
    assert_eq!(ran.code, 1, "{ran:?}");
    assert!(ran.stderr.contains("/dev/null/pages"), "{ran:?}");
}
