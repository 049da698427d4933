//! Follows the guide of each language: saves its files, installs its client, and runs its producer and consumer
//! unmodified, first against an open broker and then against a secured one.
//!
//! A code block whose first line says `File: PATH` is a file. The programs name the default port, so they run in a
//! network namespace that has only a loopback interface. The clients are installed from outside it.

use std::{
    fs::{self, File},
    os::unix::{fs::symlink, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process_group};

use super::{Block, blocks, page, script};
use crate::support::{
    broker::program,
    toolchain::{self, Printed},
    wait::eventually,
};

#[test]
#[ignore = ".ci/run interop"]
fn the_java_programs_work() {
    follow("guides/java.md");
}

#[test]
#[ignore = ".ci/run interop"]
fn the_python_programs_work() {
    follow("guides/python.md");
}

#[test]
#[ignore = ".ci/run interop"]
fn the_go_programs_work() {
    follow("guides/go.md");
}

#[test]
#[ignore = ".ci/run interop"]
fn the_javascript_programs_work() {
    follow("guides/javascript.md");
}

#[test]
#[ignore = ".ci/run interop"]
fn the_workers_get_a_keys_records_in_order() {
    let text = page("guides/order-by-key.md");
    let output = Example::of(section(&text, "Java")).output;
    for (heading, guide) in [("Java", "guides/java.md"), ("Python", "guides/python.md")] {
        let (_directory, folder) = set_up(&page(guide));
        save_files(&folder, section(&text, heading));
        let commands = shell_blocks(section(&text, heading)).remove(0);

        let site = Site::start(&folder, "alluvium server --ephemeral --port 9092");
        site.succeed(&script(section(&text, "Create the queue")));
        assert_eq!(site.consume(&Example { commands, output: output.clone() }), output);
    }
}

#[test]
fn the_guides_install_the_clients_that_the_suites_test() {
    for (name, client, prefix) in [
        ("guides/java.md", "kafka", "<version>"),
        ("guides/python.md", "confluent-kafka", "confluent-kafka=="),
        ("guides/go.md", "franz-go", "kgo@v"),
        ("guides/javascript.md", "kafkajs", "kafkajs@"),
    ] {
        let dependency = format!("{prefix}{}", toolchain::version(client));
        assert!(page(name).contains(&dependency), "{name} lacks {dependency}");
    }
}

/// Follows a guide's section "Set up". Returns a temporary directory, and the project's folder in it.
fn set_up(text: &str) -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().expect("a directory");
    // npm rejects a directory whose name begins with a dot, and Go ignores a module in `TMPDIR` itself.
    let folder = directory.path().join("payments");
    fs::create_dir_all(folder.join("tools")).expect("a directory");
    symlink(program(), folder.join("tools/alluvium")).expect("a link");

    // Go resolves the imports of the programs.
    for heading in ["Set up", "Produce", "Consume in a group"] {
        save_files(&folder, section(text, heading));
    }
    let installed = run(&mut shell(&folder, &[], &script(section(text, "Set up"))));
    assert!(installed.success, "{}\n{}", installed.stdout, installed.stderr);
    (directory, folder)
}

fn follow(name: &str) {
    let text = page(name);
    let (_directory, folder) = &set_up(&text);

    let create_topic = shell_blocks(section(&text, "Produce")).remove(0);
    let producer = Example::of(section(&text, "Produce"));
    let consumer = Example::of(section(&text, "Consume in a group"));

    let open = Site::start(folder, "alluvium server --ephemeral --port 9092");
    open.succeed(&create_topic);
    assert_eq!(open.succeed(&producer.commands), producer.output);
    assert_eq!(open.consume(&consumer), consumer.output);

    // The consumer has committed, so it reads only the records of a second run.
    open.succeed(&producer.commands);
    let resumed = open.consume(&consumer);
    assert!(resumed.starts_with("offset 3: "), "{resumed}");
    drop(open);

    save_files(folder, section(&text, "Connect to a secured cluster"));
    let secured = Site::start(folder, SECURED_BROKER);
    secured.succeed(&format!("{AS_ADMIN}\n{create_topic}"));
    let grants = script(section(&page("guides/kafka.md"), "Connect to a secured cluster"));
    let (create_user, create_acls) = grants.split_once('\n').expect("several commands");

    // A producer that may not write must say so, and fail.
    secured.succeed(&format!("{AS_ADMIN}\n{create_user}\nalluvium acl create ann describe topic:payments"));
    let denied = run(&mut secured.shell(&producer.commands));
    assert!(denied.code == Some(1) && denied.stderr.contains("failed to store"), "{}", denied.stderr);

    secured.succeed(&format!("{AS_ADMIN}\n{create_acls}"));
    assert_eq!(secured.succeed(&producer.commands), producer.output);
    assert_eq!(secured.consume(&consumer), consumer.output);
}

const SECURED_BROKER: &str = "alluvium generate certs certs
    ALLUVIUM_ADMIN_PASSWORD=admin-secret alluvium server --ephemeral --port 9092 --secure --certs certs";

/// Makes the `alluvium` commands that follow it authenticate as the super user.
const AS_ADMIN: &str = r#"alluvium() {
    ALLUVIUM_SASL_PASSWORD=admin-secret command alluvium -B localhost:9092 -X ca=certs/ca.pem -X user=admin "$@"
}"#;

fn section<'a>(text: &'a str, heading: &str) -> &'a str {
    let (_, rest) = text.split_once(&format!("\n## {heading}\n")).expect(heading);
    rest.split("\n## ").next().expect("a section")
}

fn shell_blocks(section: &str) -> Vec<String> {
    blocks(section).into_iter().filter(|block| block.language == "sh").map(|block| block.code).collect()
}

fn save_files(folder: &Path, section: &str) {
    for Block { code, .. } in blocks(section) {
        let first_line = code.lines().next().unwrap_or_default();
        let Some((_, name)) = first_line.split_once(" File: ") else { continue };

        let path = folder.join(name.trim_end_matches(" -->"));
        fs::create_dir_all(path.parent().expect("a directory")).expect("a directory");
        fs::write(path, &code).expect("writing");
    }
}

/// The last shell block of a section, and the output that the page shows for it.
struct Example {
    commands: String,
    output: String,
}

impl Example {
    fn of(section: &str) -> Self {
        let output = blocks(section).into_iter().find(|block| block.language == "text").expect("an output");
        Self { commands: shell_blocks(section).pop().expect("a command"), output: output.code }
    }
}

/// A shell in `folder`, started through `wrapper`. It keeps `HOME`, where the package managers have their caches.
fn shell(folder: &Path, wrapper: &[&str], script: &str) -> Command {
    let script = format!("cd \"$0\"; PATH=$0/tools:$PATH:/usr/sbin\n{script}");
    let mut command = Command::new("env");
    command.args(["ALLUVIUM_PROFILE=none", "KAFKA_PASSWORD=secret"]).args(wrapper);
    command.args(["bash", "-e", "-o", "pipefail", "-c", &script]).arg(folder);
    command.env("TMPDIR", folder.parent().expect("the temporary directory"));
    command
}

/// The limit allows for downloads, and for Go's first build.
fn run(command: &mut Command) -> Printed {
    toolchain::run_within(600, command, "")
}

/// A script with a process group of its own, like a terminal's foreground job. It is killed on drop.
struct Job {
    child: Child,
    stdout: tempfile::NamedTempFile,
    stderr: tempfile::NamedTempFile,
}

impl Job {
    fn start(mut command: Command) -> Self {
        let [stdout, stderr] = [(); 2].map(|()| tempfile::NamedTempFile::new().expect("a file"));
        let writer = |file| File::create(file).expect("a file");
        command.stdin(Stdio::null()).stdout(writer(&stdout)).stderr(writer(&stderr)).process_group(0);
        Self { child: command.spawn().expect("a shell"), stdout, stderr }
    }

    fn stdout(&self) -> String {
        fs::read_to_string(&self.stdout).expect("UTF-8")
    }

    fn stderr(&self) -> String {
        fs::read_to_string(&self.stderr).expect("UTF-8")
    }

    fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("waiting").is_some()
    }

    fn signal(&mut self, signal: Signal) {
        if !self.has_exited() {
            kill_process_group(Pid::from_child(&self.child), signal).expect("a signal");
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        drop(self.child.wait());
        if std::thread::panicking() {
            eprintln!("--- stdout\n{}\n--- stderr\n{}", self.stdout(), self.stderr());
        }
    }
}

/// A broker on its default ports, in a network namespace of its own.
struct Site<'a> {
    folder: &'a Path,
    broker: Job,
}

impl<'a> Site<'a> {
    fn start(folder: &'a Path, commands: &str) -> Self {
        let script = format!("ip link set lo up\n{commands}");
        let broker = Job::start(shell(folder, &["unshare", "--map-root-user", "--net"], &script));
        eventually("the broker is ready", || broker.stderr().contains(" ready "));
        Self { folder, broker }
    }

    fn shell(&self, script: &str) -> Command {
        let target = format!("--target={}", self.broker.child.id());
        shell(self.folder, &["nsenter", &target, "--user", "--preserve-credentials", "--net"], script)
    }

    /// Runs a script that must succeed, and returns its standard output.
    fn succeed(&self, script: &str) -> String {
        let printed = run(&mut self.shell(script));
        assert!(printed.success, "{script}\n{}\n{}", printed.stdout, printed.stderr);
        printed.stdout
    }

    /// Runs the consumer, presses Ctrl-C once it has printed the records, and returns all that it printed.
    fn consume(&self, consumer: &Example) -> String {
        let records = consumer.output.lines().filter(|line| line.starts_with("offset ")).count();
        let mut job = Job::start(self.shell(&consumer.commands));
        eventually("the consumer has printed the records", || job.stdout().lines().count() >= records);

        job.signal(Signal::INT);
        eventually("the consumer has exited", || job.has_exited());
        job.stdout()
    }
}
