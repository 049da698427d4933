"""Runs clients against a cluster, and measures what their work costs it."""

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from typing import Any, Self

from common import HERE, PEERS, usage, warmup

from .clusters import Cluster, output_of


@dataclass
class Sample:
    """Some work, and what it took."""

    units: float = 0
    secs: float = 0
    cpu_secs: float = 0
    # Not part of `cpu_secs`, because a broker that has run for hours no longer compiles.
    jit_secs: float = 0
    latencies_ms: list[float] = field(default_factory=list)
    # By name, where the client has computed them.
    percentiles_ms: dict[str, float] = field(default_factory=dict)

    def __add__(self, other: Self) -> "Sample":
        sums = (getattr(self, name) + getattr(other, name) for name in ("units", "secs", "cpu_secs", "jit_secs", "latencies_ms"))
        return Sample(*sums)

    def percentile_ms(self, name: str) -> float:
        if name in self.percentiles_ms:
            return self.percentiles_ms[name]
        return sorted(self.latencies_ms)[int(len(self.latencies_ms) * float(name.removeprefix("p")) / 100)]


# Runs a load for about this many seconds.
type Turn = Callable[[float], Sample]


@contextmanager
def metered(cluster: Cluster) -> Iterator[Sample]:
    """Counts the CPU time of the brokers and of the kernel's threads. That includes writing back what the brokers left unsynced."""
    sample = Sample()
    os.sync()
    kernel_before, jit_before, cpu_before = usage.kernel_threads(), warmup.jit_cpu(cluster.pids), usage.cpu(cluster.pids)
    begun = time.monotonic()
    yield sample

    sample.secs = sample.secs or time.monotonic() - begun
    brokers = usage.cpu(cluster.pids) - cpu_before
    sample.jit_secs = max(0, warmup.jit_cpu(cluster.pids) - jit_before)
    os.sync()
    sample.cpu_secs += brokers - sample.jit_secs + usage.kernel_cpu_since(kernel_before)


@cache
def load_program() -> str:
    program = f"{PEERS}/bin/load"
    output_of("go", "build", "-C", f"{HERE}/load", "-buildvcs=false", "-o", program)
    return program


class Client:
    """A run of `load`, whose set-up is over. It begins with `start`."""

    def __init__(self, cluster: Cluster, mode: str, topic: str, **flags: object) -> None:
        flags = {"bootstrap": cluster.bootstrap, "topic": topic, **flags}
        command = [load_program(), *(f"-{name.replace('_', '-')}={value}" for name, value in flags.items()), mode]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        assert self.process.stdin and self.process.stdout
        self.input, self.output = self.process.stdin, self.process.stdout
        self.read_line()

    def read_line(self) -> str:
        if line := self.output.readline():
            return str(line)
        raise RuntimeError(f"{self.process.args!r}: exit code {self.process.wait()}")

    def start(self) -> Self:
        print(file=self.input, flush=True)
        return self

    def wait(self) -> dict[str, Any]:
        with self.process:
            result: dict[str, Any] = json.loads(self.read_line())
        return result

    def stop(self) -> dict[str, Any]:
        self.input.close()
        return self.wait()


def fill(cluster: Cluster, topic: str, megabytes: int, **flags: object) -> dict[str, Any]:
    return Client(cluster, "produce", topic, megabytes=megabytes, depth=5, **flags).start().wait()


def run(cluster: Cluster, mode: str, topic: str, **flags: object) -> Sample:
    client = Client(cluster, mode, topic, **flags)
    with metered(cluster) as sample:
        result = client.start().wait()
        sample.units, sample.secs = result["units"], result["secs"]
    return sample


@contextmanager
def beside_writes(cluster: Cluster, topic: str) -> Iterator[Sample]:
    """Like `metered`, while a producer sends 200 requests a second to `topic`. The sample has that producer's latencies."""
    producer = Client(cluster, "produce", topic, rate=200)
    with metered(cluster) as sample:
        producer.start()
        begun = time.monotonic()
        yield sample
        sample.secs = time.monotonic() - begun
        sample.latencies_ms = producer.stop()["latencies_ms"] or []


def repeated(once: Callable[[], Sample]) -> Turn:
    """A turn for work of a fixed size."""

    def turn(secs: float) -> Sample:
        total = once()
        while total.secs < secs:
            total += once()
        return total

    return turn
