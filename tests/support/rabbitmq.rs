//! A RabbitMQ node on loopback, which is killed on drop.

use std::{
    net::TcpStream,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process_group};

use super::{ports, toolchain, wait::eventually};

pub(crate) struct RabbitMq {
    pub(crate) url: String,
    /// Erlang's port mapper and the server. Each leads a process group.
    processes: Vec<Child>,
    data: tempfile::TempDir,
}

impl RabbitMq {
    pub(crate) fn start() -> Self {
        let (programs, first) = (toolchain::rabbitmq(), ports::reserve(3).start);
        let [amqp, mapper, distribution] = [first, first + 1, first + 2];
        let data = tempfile::tempdir().expect("a directory");
        let mut this = Self { url: format!("amqp://127.0.0.1:{amqp}"), processes: Vec::new(), data };
        let (data, path) = (this.data.path(), std::env::var("PATH").expect("PATH"));
        let config =
            format!("listeners.tcp.1 = 127.0.0.1:{amqp}\ndistribution.listener.interface = 127.0.0.1\n");
        std::fs::write(data.join("rabbitmq.conf"), config).expect("writing");
        for (program, port) in [("epmd", mapper), ("rabbitmq-server", amqp)] {
            let mut command = Command::new(programs.join(program));
            command
                .env("PATH", format!("{}:{path}", programs.display()))
                .envs(["HOME", "RABBITMQ_MNESIA_BASE", "RABBITMQ_LOG_BASE"].map(|name| (name, data)))
                .env("RABBITMQ_CONFIG_FILE", data.join("rabbitmq.conf"))
                .env("RABBITMQ_ENABLED_PLUGINS_FILE", data.join("plugins"))
                .envs([("RABBITMQ_NODENAME", "test@localhost"), ("ERL_EPMD_ADDRESS", "127.0.0.1")])
                .envs([
                    ("ERL_EPMD_PORT", mapper.to_string()),
                    ("RABBITMQ_DIST_PORT", distribution.to_string()),
                ]);
            this.processes.push(
                command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0).spawn().expect(program),
            );
            eventually(program, || TcpStream::connect(("127.0.0.1", port)).is_ok());
        }
        this
    }
}

impl Drop for RabbitMq {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().rev() {
            let _ = kill_process_group(Pid::from_child(process), Signal::KILL);
            let _ = process.wait();
        }
    }
}
