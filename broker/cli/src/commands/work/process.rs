//! Runs the command for one attempt at a job, in a process group of its own. Its standard output is the result, the end
//! of its standard error is the error, and each line on descriptor 3 is a progress report.

use std::{
    ffi::{OsStr, OsString},
    io::{self, Write},
    os::unix::{fs::PermissionsExt, process::ExitStatusExt},
    path::Path,
    pin::pin,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use alluvium_client::failure::Failure;
use bytes::Bytes;
use futures_util::{FutureExt, future::join4};
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::unix::pipe,
    process::{Child, ChildStdin, Command},
    sync::watch,
    time::{sleep, timeout},
};

/// `EX_DATAERR` of sysexits.h: the input is wrong, so a retry would fail too.
const PERMANENT_FAILURE: i32 = 65;
const PROGRESS_DESCRIPTOR: i32 = 3;
/// The broker's limits, less room for the exit status and for replacing invalid UTF-8.
const MAX_RESULT_BYTES: usize = 256 << 10;
const MAX_ERROR_BYTES: usize = 900;
const MAX_PROGRESS_BYTES: usize = 1024;
/// The time between SIGTERM and SIGKILL.
const KILL_DELAY: Duration = Duration::from_secs(10);
/// How long to read on after the command has exited. A background process may keep its pipes open.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// How often to check whether a terminated process group has ended.
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(20);
const READ_BUFFER_BYTES: usize = 8192;

pub(super) enum Ending {
    Completed(Vec<u8>),
    /// The job is not to be retried.
    Failed(String),
    Retry(String),
}

/// Fails before any job is taken if the program cannot be run.
pub(super) fn check_program(program: &OsStr) -> Result<(), Failure> {
    let is_found = if program.as_encoded_bytes().contains(&b'/') {
        is_executable(program.as_ref())
    } else if let Some(paths) = std::env::var_os("PATH") {
        std::env::split_paths(&paths).any(|directory| is_executable(&directory.join(program)))
    } else {
        // The system then searches a default path.
        true
    };
    if is_found {
        return Ok(());
    }

    let name = program.to_string_lossy();
    Err(Failure::usage(&*name, format!("'{name}' is not an executable program"))
        .hint("for a shell line: -- sh -c '..'"))
}

fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o111 != 0)
}

pub(super) struct Process {
    child: Child,
    group: Option<Pid>,
    progress: Option<pipe::Receiver>,
}

impl Process {
    /// Runs a command to its end. If `stop` completes first, terminates it for the reason that `stop` gives.
    /// Without `has_result`, the command writes to the worker's standard output.
    pub(super) async fn run(
        command: &[OsString],
        variables: Vec<(&str, &str)>,
        has_result: bool,
        payload: Bytes,
        progress: watch::Sender<Option<String>>,
        stop: impl Future<Output = String>,
    ) -> Ending {
        let mut process = match Self::spawn(command, variables, has_result) {
            Ok(process) => process,
            Err(error) => {
                return Ending::Retry(format!("cannot run '{}': {error}", command[0].to_string_lossy()));
            }
        };

        let mut result = Vec::new();
        let mut errors = Vec::new();
        let mut progress_line = Vec::new();
        let status = {
            let pipes = join4(
                write_input(process.child.stdin.take(), payload),
                read(process.child.stdout.take(), Echo::Off, |bytes| keep_result(bytes, &mut result)),
                read(process.child.stderr.take(), Echo::ToStderr, |bytes| {
                    keep_last_errors(bytes, &mut errors)
                }),
                read(process.progress.take(), Echo::Off, |bytes| {
                    read_progress(bytes, &mut progress_line, &progress)
                }),
            );
            let mut pipes = pin!(pipes.map(drop).fuse());
            let mut ended = pin!(process.wait(stop));

            tokio::select! {
                () = &mut pipes => ended.await,
                status = &mut ended => {
                    let _ = timeout(DRAIN_TIME, pipes).await;
                    status
                }
            }
        };

        ending(status, result, &errors)
    }

    fn spawn(command: &[OsString], variables: Vec<(&str, &str)>, has_result: bool) -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let progress = Some(pipe::Receiver::from_owned_fd(reader.into())?);

        let mut builder = Command::new(&command[0]);
        builder.args(&command[1..]).envs(variables).process_group(0);
        builder
            .stdin(Stdio::piped())
            .stdout(if has_result { Stdio::piped() } else { Stdio::inherit() })
            .stderr(Stdio::piped());
        // The child inherits the pipe as descriptor 3. On Linux, it is also killed if the worker dies.
        log_store::sys::supervise_child(builder.as_std_mut(), writer.into(), PROGRESS_DESCRIPTOR);

        let child = builder.spawn()?;
        Ok(Self { group: child.id().and_then(|id| Pid::from_raw(id.cast_signed())), child, progress })
    }

    /// Waits for the exit status. If `stop` completes first, ends the process group, and returns the reason as the error.
    async fn wait(&mut self, stop: impl Future<Output = String>) -> Result<ExitStatus, String> {
        let reason = tokio::select! {
            status = self.child.wait() => return status.map_err(|error| error.to_string()),
            reason = stop => reason,
        };
        let Some(group) = self.group else { return Err(reason) };

        // These calls fail if the group has already ended.
        let _ = kill_process_group(group, Signal::TERM);
        let ended = async {
            let _ = self.child.wait().await;
            while test_kill_process_group(group).is_ok() {
                sleep(GROUP_POLL_INTERVAL).await;
            }
        };
        if timeout(KILL_DELAY, ended).await.is_err() {
            let _ = kill_process_group(group, Signal::KILL);
            let _ = self.child.wait().await;
        }
        Err(reason)
    }
}

async fn write_input(stdin: Option<ChildStdin>, payload: Bytes) {
    if let Some(mut stdin) = stdin {
        // A command need not read its input.
        let _ = stdin.write_all(&payload).await;
    }
}

/// Whether a pipe's bytes are also copied to the worker's standard error. If that blocks, only this command waits.
#[derive(PartialEq)]
enum Echo {
    Off,
    ToStderr,
}

/// Passes the bytes of a pipe to `take` until it ends.
async fn read(source: Option<impl AsyncRead + Unpin>, echo: Echo, mut take: impl FnMut(&[u8])) {
    let Some(mut source) = source else { return };

    let mut buffer = vec![0; READ_BUFFER_BYTES];
    while let Ok(count @ 1..) = source.read(&mut buffer).await {
        take(&buffer[..count]);
        if echo == Echo::ToStderr {
            let bytes = buffer[..count].to_vec();
            let _ = tokio::task::spawn_blocking(move || io::stderr().write_all(&bytes)).await;
        }
    }
}

/// Keeps one byte more than a result may have, which shows that it is too large.
fn keep_result(bytes: &[u8], result: &mut Vec<u8>) {
    let room = (MAX_RESULT_BYTES + 1).saturating_sub(result.len());
    result.extend(bytes.iter().take(room));
}

fn keep_last_errors(bytes: &[u8], errors: &mut Vec<u8>) {
    errors.extend_from_slice(bytes);
    errors.drain(..errors.len().saturating_sub(MAX_ERROR_BYTES));
}

/// Publishes each complete line. `line` holds the beginning of the next one.
fn read_progress(bytes: &[u8], line: &mut Vec<u8>, progress: &watch::Sender<Option<String>>) {
    for part in bytes.split_inclusive(|byte| *byte == b'\n') {
        line.extend(part.iter().take(MAX_PROGRESS_BYTES - line.len()));
        if part.ends_with(b"\n") {
            let text = String::from_utf8_lossy(line.trim_ascii_end());
            progress.send_replace(Some(text[..text.floor_char_boundary(MAX_PROGRESS_BYTES)].to_owned()));
            line.clear();
        }
    }
}

/// Judges an attempt by the command's exit status and output.
fn ending(status: Result<ExitStatus, String>, result: Vec<u8>, errors: &[u8]) -> Ending {
    let errors = String::from_utf8_lossy(errors.trim_ascii());
    let errors = &errors[errors.ceil_char_boundary(errors.len().saturating_sub(MAX_ERROR_BYTES))..];
    let with_errors = |cause: String| if errors.is_empty() { cause } else { format!("{cause}: {errors}") };

    let status = match status {
        Ok(status) => status,
        Err(reason) => return Ending::Retry(with_errors(reason)),
    };
    match status.code() {
        Some(0) if result.len() <= MAX_RESULT_BYTES => Ending::Completed(result),
        Some(0) => Ending::Failed(format!(
            "the command succeeded, but its standard output is larger than the {} KiB that a result may have",
            MAX_RESULT_BYTES >> 10
        )),
        Some(PERMANENT_FAILURE) => Ending::Failed(with_errors(format!("exit code {PERMANENT_FAILURE}"))),
        Some(code) => Ending::Retry(with_errors(format!("exit code {code}"))),
        None => {
            Ending::Retry(with_errors(format!("killed by signal {}", status.signal().unwrap_or_default())))
        }
    }
}
