//! Runs the command of one attempt in a process group of its own, and collects its output.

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
use futures_util::FutureExt;
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::unix::pipe,
    process::{Child, Command},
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

pub(super) enum Ending {
    Completed(Vec<u8>),
    /// The job is not to be retried.
    Failed(String),
    Retry(String),
}

/// Fails before any job is taken if the program cannot be run.
pub(super) fn check_program(program: &OsStr) -> Result<(), Failure> {
    let is_executable =
        |path: &Path| path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0);
    let is_found = match (program.as_encoded_bytes().contains(&b'/'), std::env::var_os("PATH")) {
        (true, _) => is_executable(program.as_ref()),
        (false, Some(paths)) => std::env::split_paths(&paths).any(|it| is_executable(&it.join(program))),
        (false, None) => true,
    };
    let name = program.to_string_lossy();
    let missing = || {
        Failure::usage(&*name, format!("'{name}' is not an executable program"))
            .hint("for a shell line: -- sh -c '..'")
    };
    if is_found { Ok(()) } else { Err(missing()) }
}

pub(super) struct Process {
    child: Child,
    group: Option<Pid>,
    progress: Option<pipe::Receiver>,
}

impl Process {
    /// Runs a command to its end. If `stop` completes first, terminates it for the reason that `stop` gives.
    pub(super) async fn run<'a>(
        command: &[OsString],
        variables: impl Iterator<Item = (&'a str, &'a str)>,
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
        let (mut result, mut errors, mut line) = (Vec::new(), Vec::new(), Vec::new());
        let status = {
            let (stdin, child) = (process.child.stdin.take(), &mut process.child);
            let pipes = futures_util::future::join4(
                // A command need not read its input.
                async move {
                    if let Some(mut stdin) = stdin {
                        let _ = stdin.write_all(&payload).await;
                    }
                },
                read(child.stdout.take(), false, |bytes| {
                    result.extend(bytes.iter().take((MAX_RESULT_BYTES + 1).saturating_sub(result.len())))
                }),
                read(child.stderr.take(), true, |bytes| {
                    errors.extend_from_slice(bytes);
                    errors.drain(..errors.len().saturating_sub(MAX_ERROR_BYTES));
                }),
                read(process.progress.take(), false, |bytes| read_progress(bytes, &mut line, &progress)),
            );
            let (mut pipes, mut ended) = (pin!(pipes.map(drop).fuse()), pin!(process.wait(stop)));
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

    fn spawn<'a>(
        command: &[OsString],
        variables: impl Iterator<Item = (&'a str, &'a str)>,
        has_result: bool,
    ) -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let progress = Some(pipe::Receiver::from_owned_fd(reader.into())?);
        let mut builder = Command::new(&command[0]);
        builder.args(&command[1..]).envs(variables).process_group(0);
        builder
            .stdin(Stdio::piped())
            .stdout(if has_result { Stdio::piped() } else { Stdio::inherit() })
            .stderr(Stdio::piped());
        log_store::sys::supervise_child(builder.as_std_mut(), writer.into(), PROGRESS_DESCRIPTOR);
        let child = builder.spawn()?;
        Ok(Self { group: child.id().and_then(|id| Pid::from_raw(id.cast_signed())), child, progress })
    }

    /// The exit status, or the reason why there is none that counts.
    async fn wait(&mut self, stop: impl Future<Output = String>) -> Result<ExitStatus, String> {
        let reason = tokio::select! {
            status = self.child.wait() => return status.map_err(|it| it.to_string()),
            reason = stop => reason,
        };
        let Some(group) = self.group else { return Err(reason) };
        // These calls fail if the group has already ended.
        let _ = kill_process_group(group, Signal::TERM);
        let ended = async {
            let _ = self.child.wait().await;
            while test_kill_process_group(group).is_ok() {
                sleep(Duration::from_millis(20)).await;
            }
        };
        if timeout(KILL_DELAY, ended).await.is_err() {
            let _ = kill_process_group(group, Signal::KILL);
            let _ = self.child.wait().await;
        }
        Err(reason)
    }
}

/// With `echoes`, also copies the bytes to standard error. If that blocks, only this command waits.
async fn read(source: Option<impl AsyncRead + Unpin>, echoes: bool, mut take: impl FnMut(&[u8])) {
    let (Some(mut source), mut buffer) = (source, vec![0; 8192]) else { return };
    while let Ok(count @ 1..) = source.read(&mut buffer).await {
        take(&buffer[..count]);
        if echoes {
            let bytes = buffer[..count].to_vec();
            let _ = tokio::task::spawn_blocking(move || io::stderr().write_all(&bytes)).await;
        }
    }
}

/// Publishes each complete line. `line` holds the beginning of the next one.
fn read_progress(bytes: &[u8], line: &mut Vec<u8>, progress: &watch::Sender<Option<String>>) {
    for part in bytes.split_inclusive(|it| *it == b'\n') {
        line.extend(part.iter().take(MAX_PROGRESS_BYTES - line.len()));
        if part.ends_with(b"\n") {
            let text = String::from_utf8_lossy(line.trim_ascii_end());
            progress.send_replace(Some(text[..text.floor_char_boundary(MAX_PROGRESS_BYTES)].to_owned()));
            line.clear();
        }
    }
}

fn ending(status: Result<ExitStatus, String>, result: Vec<u8>, errors: &[u8]) -> Ending {
    let errors = String::from_utf8_lossy(errors.trim_ascii());
    let errors = &errors[errors.ceil_char_boundary(errors.len().saturating_sub(MAX_ERROR_BYTES))..];
    let with_errors = |cause: String| if errors.is_empty() { cause } else { format!("{cause}: {errors}") };
    match status.map(|it| (it.code(), it.signal())) {
        Ok((Some(0), _)) if result.len() <= MAX_RESULT_BYTES => Ending::Completed(result),
        Ok((Some(0), _)) => Ending::Failed(format!(
            "the command succeeded, but its standard output is larger than the {} KiB that a result may have",
            MAX_RESULT_BYTES >> 10
        )),
        Ok((Some(PERMANENT_FAILURE), _)) => {
            Ending::Failed(with_errors(format!("exit code {PERMANENT_FAILURE}")))
        }
        Ok((Some(code), _)) => Ending::Retry(with_errors(format!("exit code {code}"))),
        Ok((None, signal)) => {
            Ending::Retry(with_errors(format!("killed by signal {}", signal.unwrap_or_default())))
        }
        Err(reason) => Ending::Retry(with_errors(reason)),
    }
}
