"""A temporary Alluvium broker for tests, with every protocol on a free port of the loopback address."""

from __future__ import annotations

import json
import os
import selectors
import subprocess
import tempfile
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import Self
from urllib.parse import urlsplit

__all__ = ["Broker", "BrokerError", "executable"]

_DEFAULTS = {
    "listeners": "PLAINTEXT://127.0.0.1:0",
    "admin.listen": "127.0.0.1:0",
    "http.listen": "127.0.0.1:0",
    "amqp.listen": "127.0.0.1:0",
    "mqtt.listen": "127.0.0.1:0",
    # The first group and the first transaction would each wait for many partitions.
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
}
_STOP_SECONDS = 30

# A broker stops when its standard input closes, so it ends with this process, even after SIGKILL.
_running: set[subprocess.Popen[bytes]] = set()


def _disown_brokers() -> None:
    """A forked child must neither keep its parent's brokers alive nor stop them."""
    while _running:
        if pipe := _running.pop().stdin:
            pipe.close()


os.register_at_fork(after_in_child=_disown_brokers)


class BrokerError(RuntimeError):
    """The broker did not start, or a command failed."""


def executable() -> Path:
    """The `alluvium` command of this installation, which need not be on the PATH."""
    recorded = [Path(file.locate()) for file in metadata.files("alluvium-broker") or [] if file.name == "alluvium"]
    # `pip install --target` moves the command after it has recorded the path.
    for path in [Path(__file__).parents[1] / "bin/alluvium", *recorded]:
        if path.is_file():
            return path.resolve()
    raise BrokerError("the command alluvium is missing: reinstall alluvium-broker")


def _environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("ALLUVIUM_")}


def _text(value: object) -> str:
    if isinstance(value, (list, tuple)):
        return ",".join(map(_text, value))
    return str(value).lower() if isinstance(value, bool) else str(value)


class Broker:
    """Starts a broker, and waits until it serves clients. `stop`, or the end of a `with` block, deletes its data.

    `settings` have the names of alluvium.toml. Configuration files and ALLUVIUM_ variables are ignored.
    The address of a protocol that `settings` disables is empty.
    """

    def __init__(self, settings: Mapping[str, object] | None = None, *, timeout: float = 60) -> None:
        command = [str(executable()), "server", "--ephemeral", "--print-ready=json", "--until-stdin-ends", "--config", os.devnull]
        command += [f"--set={name}={_text(value)}" for name, value in {**_DEFAULTS, **(settings or {})}.items()]
        self._log_file = tempfile.TemporaryFile()  # noqa: SIM115 (`stop` closes it)
        self._final_log = ""
        # In its own session, the broker outlasts Ctrl-C until the clients' fixtures are torn down.
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._log_file, env=_environment(), start_new_session=True
        )
        _running.add(self._process)
        try:
            ready = json.loads(self._ready_line(timeout))
        except BaseException:
            self.stop()
            raise
        mqtt = urlsplit(ready["mqtt"] or "")
        self.pid: int = self._process.pid
        self.bootstrap_servers: str = ready["bootstrap"]
        self.http_url: str = ready["http"] or ""
        self.grpc_target: str = urlsplit(self.http_url).netloc
        self.amqp_url: str = ready["amqp"] or ""
        self.mqtt_host: str = mqtt.hostname or ""
        self.mqtt_port: int = mqtt.port or 0
        self.admin_address: str = ready["admin"] or ""

    def _ready_line(self, timeout: float) -> bytes:
        assert self._process.stdout
        with selectors.DefaultSelector() as selector:
            selector.register(self._process.stdout, selectors.EVENT_READ)
            if not selector.select(timeout):
                raise BrokerError(f"the broker was not ready within {timeout} s:\n{self.log}")
        line: bytes = self._process.stdout.readline()
        if not line:
            raise BrokerError(f"the broker exited with status {self._process.wait()}:\n{self.log}")
        return line

    @property
    def boto3_options(self) -> dict[str, str]:
        """Keyword arguments for `boto3.client("sqs")` and `boto3.resource("sqs")`."""
        if not self.http_url:
            raise BrokerError("SQS needs the HTTP port, and http.listen is empty")
        return {"endpoint_url": self.http_url, "region_name": "us-east-1", "aws_access_key_id": "any", "aws_secret_access_key": "any"}

    @property
    def log(self) -> str:
        """What the broker has logged so far."""
        if self._log_file.closed:
            return self._final_log
        descriptor = self._log_file.fileno()
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode(errors="replace")

    def run(self, *arguments: str, input: str = "", timeout: float = 60) -> str:
        """Runs an `alluvium` command against this broker, and returns its output."""
        environment = {**_environment(), "ALLUVIUM_BROKERS": self.bootstrap_servers, "XDG_CONFIG_HOME": os.devnull}
        command = [str(executable()), *arguments]
        done = subprocess.run(command, input=input.encode(), env=environment, timeout=timeout, capture_output=True, check=False)
        if done.returncode:
            reason = done.stderr.decode(errors="replace")
            raise BrokerError(f"alluvium {' '.join(arguments)} exited with status {done.returncode}:\n{reason}")
        return done.stdout.decode(errors="replace")

    def stop(self) -> None:
        """Stops the broker. Later calls do nothing."""
        if self._process not in _running:
            return
        _running.remove(self._process)
        try:
            self._process.communicate(timeout=_STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.communicate()
        self._final_log = self.log
        self._log_file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
