"""Clusters of Alluvium and of Kafka on loopback, and the programs that use them."""

import copy
import json
import os
import shlex
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any, Self

from common import ROOT, Server, free_addresses, kload_bin, usage

PEER_SCRIPTS = Path(ROOT, "tests", "peers")
KAFKA_PORT = 19092
SETTINGS = ["group.initial.rebalance.delay.ms=0", "log.retention.check.interval.ms=1000", "log.cleaner.backoff.ms=20"]
POLL_SECS = 0.5

topic_numbers = count()


def output_of(*command: object) -> str:
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{shlex.join(words)}: exit code {done.returncode}: {done.stderr.strip()[-500:]}")
    return done.stdout


@dataclass
class Cluster:
    name: str
    # Its commands administer Kafka too.
    binary: str
    # Has a folder for each node, and the certificates beside it.
    data: Path
    pids: list[int]
    bootstrap: str
    tls: str
    http: str | None = None
    topic_settings: tuple[str, ...] = ()
    topics: list[str] = field(default_factory=list)

    @property
    def is_kafka(self) -> bool:
        return self.http is None

    def with_write_caching(self) -> Self:
        view = copy.copy(self)
        view.name, view.topic_settings = f"{self.name} write caching".strip(), ("write.caching=true",)
        return view

    def command(self, *arguments: object) -> str:
        return output_of(self.binary, "--brokers", self.bootstrap, "--timeout", "60s", *arguments)

    def kload_command(self, mode: str, topic: str, *arguments: object) -> list[str]:
        return [kload_bin(), mode, "-b", self.bootstrap, "-t", topic, *map(str, arguments)]

    def kload(self, mode: str, topic: str, *arguments: object) -> dict[str, Any]:
        result: dict[str, Any] = json.loads(output_of(*self.kload_command(mode, topic, *arguments)))
        return result

    def over_tls(self) -> list[str]:
        return ["-b", self.tls, "-X", "security.protocol=SSL", "-X", f"ssl.ca.location={self.data.parent}/certs/ca.pem"]

    def create(self, partitions: int, *settings: str, replicas: int | None = None) -> str:
        topic = f"topic{next(topic_numbers)}"
        flags = [word for setting in (*self.topic_settings, *settings) for word in ("-k", setting)]
        self.kload("mktopic", topic, "-p", partitions, "-F", replicas or len(self.pids), *flags)
        self.topics.append(topic)
        return topic

    def segments(self, topic: str, node: int | str = "*") -> list[Path]:
        return sorted(self.data.glob(f"node{node}/log/{topic}-*/*.log"))

    def disk_space(self) -> int:
        space: int = usage.disk_space(self.pids, self.data)
        return space

    @contextmanager
    def freeing(self, files: list[Path]) -> Iterator[None]:
        """Around the removal of files. Waits until their space is free, because that would slow down whatever is measured next."""
        # Alluvium takes minutes to free gigabytes, but leaves a file alone that has another name. Removing that name frees it at once.
        with tempfile.TemporaryDirectory(dir=self.data.parent) as links:
            for number, file in enumerate(files):
                with suppress(FileNotFoundError):
                    os.link(file, f"{links}/{number}")
            yield

            space = self.disk_space()
            time.sleep(POLL_SECS)
            while space - (space := self.disk_space()) > 1 << 20:
                time.sleep(POLL_SECS)
        os.sync()

    def delete(self, *topics: str) -> None:
        with self.freeing([file for topic in topics for file in self.segments(topic)]):
            for topic in topics:
                self.kload("rmtopic", topic)
                self.topics.remove(topic)

    def pin(self, cores: set[int]) -> None:
        for pid in self.pids:
            for thread in os.listdir(f"/proc/{pid}/task"):
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread), cores)

    @contextmanager
    def on_one_core(self) -> Iterator[None]:
        """Runs all brokers on the first core, and the clients that are started meanwhile on the second."""
        cores = os.sched_getaffinity(0)
        for_brokers, for_clients = sorted(cores)[:2]
        self.pin({for_brokers})
        os.sched_setaffinity(0, {for_clients})
        try:
            yield
        finally:
            os.sched_setaffinity(0, cores)
            self.pin(cores)


def set_flags(*settings: str) -> list[str]:
    return [word for setting in (*SETTINGS, *settings) for word in ("--set", setting)]


def keystore(work: Path) -> str:
    return f"ssl.keystore.location={work}/certs/broker.pem"


def start_alluvium(stack: ExitStack, name: str, binary: str, work: Path, nodes: int) -> Cluster:
    """The cluster is killed when `stack` ends."""
    data = Path(tempfile.mkdtemp(dir=work))
    addresses = iter(free_addresses(4 * nodes))
    plain, tls, http, peers = ([next(addresses) for _ in range(nodes)] for _ in range(4))

    def start(at: int) -> int:
        flags = ["--listen", f"PLAINTEXT://{plain[at]},SSL://{tls[at]}"]
        flags += set_flags(keystore(work), f"http.listen={http[at]}", "http.listener.name=PLAINTEXT")
        if nodes > 1:
            flags += ["--node-id", str(at + 1), "--peer-listen", peers[at], "--seeds", ",".join(peers)]
        server = Server(binary, *flags, data=f"{data}/node{at + 1}/log")
        stack.callback(server.end, signal.SIGKILL)
        return int(server.pid)

    with ThreadPoolExecutor(nodes) as pool:
        cluster = Cluster(name, binary, data, list(pool.map(start, range(nodes))), plain[0], tls[0], http[0])
    cluster.command("cluster", "health", "--wait")
    return cluster


def start_kafka(stack: ExitStack, binary: str, work: Path, nodes: int) -> Cluster:
    """Only a single node has a TLS listener."""
    output_of(PEER_SCRIPTS / "kafka-install")
    data, plain, (tls,) = work / "kafka", f"127.0.0.1:{KAFKA_PORT}", free_addresses(1)
    # Kafka would delete nothing in its first 30 s. kafka-start shortens the delay of each deletion.
    settings = ["log.initial.task.delay.ms=1000"]
    if nodes == 1:
        listeners = f"PLAINTEXT://{plain},SSL://{tls}"
        settings += [f"listeners={listeners},CONTROLLER://127.0.0.1:{KAFKA_PORT + 1}", f"advertised.listeners={listeners}"]
        settings += ["listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL"]
        settings += [keystore(work), "ssl.keystore.type=PEM"]

    stack.callback(output_of, PEER_SCRIPTS / "kafka-stop", "--kill", data)
    output_of(PEER_SCRIPTS / "kafka-start", "--nodes", nodes, "--data", data, "--port", KAFKA_PORT, *set_flags(*settings))
    pids = [int(file.read_text()) for file in sorted(data.glob("node*/pid"))]
    return Cluster("Kafka", binary, data, pids, plain, tls)
