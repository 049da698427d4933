//! The real binary as a child process: started on free ports, killed when the guard is dropped.

use std::{
    fs::Permissions,
    io::{BufRead, BufReader},
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};

use super::{
    ports,
    wait::{DEADLINE, poll},
};

/// The program under test. `ALLUVIUM_TEST_PROGRAM` names another build of it, for long runs beside other work.
pub(crate) fn program() -> PathBuf {
    let built = || env!("CARGO_BIN_EXE_alluvium").into();
    std::env::var_os("ALLUVIUM_TEST_PROGRAM").map_or_else(built, PathBuf::from)
}

/// Removes the variables that steer the tests from a server's environment: it would warn that they stand for no setting.
pub(crate) fn without_test_variables(command: &mut Command) -> &mut Command {
    let ours = std::env::vars_os()
        .map(|(name, _)| name)
        .filter(|name| name.to_string_lossy().starts_with("ALLUVIUM_"));
    ours.fold(command, Command::env_remove)
}

/// How a broker ended that did not become ready.
pub(crate) struct Refused {
    /// What it wrote to stderr.
    pub(crate) log: String,
    /// Its exit code; none where it had to be killed.
    pub(crate) code: Option<i32>,
}

/// A running `alluvium server`.
pub(crate) struct Broker {
    child: Child,
    /// `host:port` for Kafka clients.
    pub(crate) bootstrap: String,
    /// `host:port` of metrics and health.
    pub(crate) admin: String,
    /// The URL of `http.listen`.
    pub(crate) http: String,
    log: Arc<Mutex<String>>,
    peak: AtomicU64,
}

impl Broker {
    /// A broker on a temporary directory of its own.
    pub(crate) fn ephemeral() -> Self {
        Self::ephemeral_with(&[])
    }

    /// [`Broker::ephemeral`] with more arguments.
    pub(crate) fn ephemeral_with(arguments: &[&str]) -> Self {
        Self::ready(Self::try_start(&[&["--ephemeral"], arguments].concat()))
    }

    /// [`Broker::ephemeral_with`] for a static that is never dropped: it ends with the process of the tests, however that ends.
    /// Its process id is that of the shell that waits for it.
    pub(crate) fn ephemeral_until_exit(arguments: &[&str]) -> Self {
        // The shell's stdin is a pipe that this process keeps open: when this process ends, the read ends.
        let script =
            r#"exec 3<&0; "$0" "$@" </dev/null & broker=$!; read -r _ <&3; kill "$broker"; wait "$broker""#;
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(program());
        Self::ready(Self::spawn_with(command, "0", &[&["--ephemeral"], arguments].concat(), Stdio::piped()))
    }

    /// [`Broker::ephemeral_with`] for a process that may have so many descriptors.
    pub(crate) fn ephemeral_with_descriptors(descriptors: u32, arguments: &[&str]) -> Self {
        Self::ephemeral_behind(&format!("ulimit -n {descriptors}"), arguments)
    }

    /// [`Broker::ephemeral_with`] for a process that a shell starts after this line.
    pub(crate) fn ephemeral_behind(line: &str, arguments: &[&str]) -> Self {
        let mut command = Command::new("sh");
        let script = format!(r#"{line}; exec "$0" "$@""#);
        command.args(["-c", &script]).arg(program());
        Self::ready(Self::spawn(command, "0", &[&["--ephemeral"], arguments].concat()))
    }

    /// [`Broker::ephemeral`] whose temporary directories are made in `folder`.
    pub(crate) fn ephemeral_in(folder: &Path) -> Self {
        let mut command = Command::new(program());
        command.env("TMPDIR", folder);
        Self::ready(Self::spawn(command, "0", &["--ephemeral"]))
    }

    /// A broker on `data`, which outlives it. Its port stays reserved for [`Broker::again`].
    pub(crate) fn on(data: &Path, arguments: &[&str]) -> Self {
        let data = data.to_str().expect("a data directory in UTF-8");
        let port = ports::reserve(1).start.to_string();
        Self::ready(Self::spawn(Command::new(program()), &port, &[&["--data-dir", data], arguments].concat()))
    }

    /// A broker on `data` that runs as the user nobody, so that permissions bind it.
    pub(crate) fn on_as_nobody(data: &Path) -> Self {
        // The user nobody may not be allowed to enter every folder on the way to the binary, but it can reach a copy beside the data.
        let folder =
            tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir().expect("a folder");
        let copy = folder.path().join("alluvium");
        // In a process of its own: a child of another test could inherit the open file, and `exec` would fail with ETXTBSY.
        assert!(Command::new("cp").arg(program()).arg(&copy).status().expect("cp").success());
        let mut command = Command::new(copy);
        // Give it a home of its own, because it could not read the caller's settings.
        command.uid(65534).gid(65534).env("HOME", folder.path());
        let data = data.to_str().expect("a data directory in UTF-8");
        Self::ready(Self::spawn(command, "0", &["--data-dir", data]))
    }

    /// A broker on `data` at a fixed address, as after a restart: clients find it where it was.
    pub(crate) fn again(data: &Path, bootstrap: &str, arguments: &[&str]) -> Self {
        Self::again_as(&program(), data, bootstrap, arguments)
    }

    /// The same with another program.
    pub(crate) fn again_as(program: &Path, data: &Path, bootstrap: &str, arguments: &[&str]) -> Self {
        let data = data.to_str().expect("a data directory in UTF-8");
        let port = bootstrap.rsplit(':').next().expect("a port");
        let arguments = [&["--data-dir", data], arguments].concat();
        Self::ready(Self::spawn(Command::new(program), port, &arguments))
    }

    /// Starts it on `data` as [`Broker::again`] does and kills it `after` that, ready or not.
    pub(crate) fn killed_while_starting(data: &Path, bootstrap: &str, arguments: &[&str], after: Duration) {
        let port = bootstrap.rsplit(':').next().expect("a port");
        let mut child = Command::new(program())
            .args(["server", "--port", port, "--admin-listen", "127.0.0.1:0", "--data-dir"])
            .arg(data)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("starting alluvium");
        thread::sleep(after);
        drop(child.kill());
        drop(child.wait());
    }

    fn ready(started: Result<Self, Refused>) -> Self {
        match started {
            Ok(broker) => broker,
            Err(Refused { log, code }) => panic!("the broker did not become ready ({code:?}):\n{log}"),
        }
    }

    /// Starts `alluvium server`; the error is how it ended.
    pub(crate) fn try_start(arguments: &[&str]) -> Result<Self, Refused> {
        Self::spawn(Command::new(program()), "0", arguments)
    }

    fn spawn(program: Command, port: &str, arguments: &[&str]) -> Result<Self, Refused> {
        Self::spawn_with(program, port, arguments, Stdio::null())
    }

    fn spawn_with(
        mut program: Command,
        port: &str,
        arguments: &[&str],
        stdin: Stdio,
    ) -> Result<Self, Refused> {
        let listens = arguments.contains(&"--listen");
        let port: &[&str] = if listens { &[] } else { &["--port", port] };
        let admin: &[&str] =
            if arguments.contains(&"--admin-listen") { &[] } else { &["--admin-listen", "127.0.0.1:0"] };
        let mut child = without_test_variables(&mut program)
            .arg("server")
            .args(port)
            .args(admin)
            .args(["--print-ready", "json"])
            .args(arguments)
            .env("NO_COLOR", "1")
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("starting alluvium");
        let log = Arc::new(Mutex::new(String::new()));
        let stderr = BufReader::new(child.stderr.take().expect("a piped stderr"));
        let reader = thread::spawn({
            let log = Arc::clone(&log);
            move || {
                for line in stderr.lines().map_while(Result::ok) {
                    let mut log = log.lock().expect("the log");
                    log.push_str(&line);
                    log.push('\n');
                }
            }
        });
        let mut stdout = BufReader::new(child.stdout.take().expect("a piped stdout"));
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || {
            let mut line = String::new();
            let read = stdout.read_line(&mut line);
            // The receiver was dropped if the broker took too long; the test has failed by then.
            drop(sender.send(read.map(|_| line)));
        });
        let line = receiver.recv_timeout(DEADLINE).ok().and_then(Result::ok);
        let Ok(ready) = serde_json::from_str::<serde_json::Value>(line.as_deref().unwrap_or_default()) else {
            // Where its output ended without a line, it ends by itself.
            if line.as_deref() != Some("") {
                drop(child.kill());
            }
            let code = child.wait().ok().and_then(|status| status.code());
            drop(reader.join());
            let log = log.lock().expect("the log").clone();
            return Err(Refused { log, code });
        };
        let text = |key: &str| ready[key].as_str().unwrap_or_default().to_owned();
        Ok(Self {
            child,
            bootstrap: text("bootstrap"),
            admin: text("admin"),
            http: text("http"),
            log,
            peak: AtomicU64::new(0),
        })
    }

    /// [`Broker::admin`], or the new address if it has restarted inside its process.
    pub(crate) fn current_admin(&self) -> String {
        let log = self.log.lock().expect("the log");
        let last = log.rsplit_once(" admin=\"").and_then(|(_, rest)| rest.split('"').next());
        last.unwrap_or(&self.admin).to_owned()
    }

    /// The process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// What it wrote to stderr so far.
    pub(crate) fn log(&self) -> String {
        self.log.lock().expect("the log").clone()
    }

    /// Waits until it has written `text` to stderr; fails the test if it does not.
    #[track_caller]
    pub(crate) fn wait_for_log(&self, text: &str) {
        let found = poll(|| self.log.lock().expect("the log").contains(text).then_some(()));
        assert!(
            found.is_some(),
            "'{text}' is not in its log:
{}",
            self.log()
        );
    }

    /// Kills it as `kill -9` does and waits for its end.
    pub(crate) fn kill(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends a signal. After [`Signal::STOP`] none of its threads runs any more.
    pub(crate) fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw).expect("a process id");
        kill_process(pid, signal).expect("signalling the broker");
        let is_stopped = || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()));
            status.is_ok_and(|status| status.contains("State:\tT"))
        };
        while signal == Signal::STOP && !is_stopped() {
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Waits for its end.
    pub(crate) fn wait(&mut self) -> ExitStatus {
        self.child.wait().expect("waiting for the broker")
    }

    /// Whether it has not ended yet.
    pub(crate) fn is_running(&mut self) -> bool {
        self.child.try_wait().expect("looking at the broker").is_none()
    }

    /// The most resident memory that it ever had, in bytes. It never falls, though the kernel's own figure does by some pages.
    pub(crate) fn peak_resident_bytes(&self) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).expect("its status");
        let line = status.lines().find(|line| line.starts_with("VmHWM:")).expect("a line about memory");
        let kib: u64 = line.split_whitespace().nth(1).and_then(|kib| kib.parse().ok()).expect("a number");
        self.peak.fetch_max(kib * 1024, Ordering::Relaxed).max(kib * 1024)
    }

    /// Processor time that it has used so far.
    pub(crate) fn processor_time(&self) -> Duration {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.child.id())).expect("its times");
        // Fields 14 and 15, counted behind the name in brackets, which is field 2; in hundredths of a second.
        let fields = stat.rsplit(')').next().expect("fields").split_whitespace().skip(11).take(2);
        fields.map(|ticks| Duration::from_millis(10 * ticks.parse::<u64>().expect("a number"))).sum()
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            eprintln!("--- the broker's log ---\n{}", self.log());
        }
    }
}

/// What the admin port answers, head and all.
pub(crate) fn http_get(admin: &str, path: &str) -> String {
    try_http_get(admin, path).expect("an answer of the admin port")
}

/// [`http_get`] of a broker that may have ended.
pub(crate) fn try_http_get(admin: &str, path: &str) -> std::io::Result<String> {
    use std::io::{Read as _, Write as _};
    let mut stream = std::net::TcpStream::connect(admin)?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: alluvium\r\nConnection: close\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    Ok(text)
}
