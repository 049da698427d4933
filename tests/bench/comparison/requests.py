"""Small requests, and the commands of the CLI."""

import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from .background import cache
from .clusters import Cluster
from .meter import Client, Sample, Turn, fill, load_program, metered, repeated, run

LINES = 2_000_000


def requests(cluster: Cluster, mode: str, partitions: int, **flags: object) -> Turn:
    topic = cluster.create(partitions)
    return lambda secs: run(cluster, mode, topic, secs=secs, **flags)


def over_http(cluster: Cluster, **flags: object) -> Turn:
    return requests(cluster, "http", 1, bootstrap=cluster.http, **flags)


def tail(cluster: Cluster, partitions: int) -> Turn:
    """Four consumers follow a topic that gets 1,000 batches a second. The unit is a batch that one of them has received."""
    topic, batch_records = cluster.create(partitions), 10

    def turn(secs: float) -> Sample:
        consumers = Client(cluster, "fetch", topic, tail=True, clients=4)
        producers = Client(cluster, "produce", topic, clients=6, rate=1000, records=batch_records, secs=secs)
        with metered(cluster) as sample:
            consumers.start()
            sample.secs = producers.start().wait()["secs"]
            sample.units = consumers.stop()["units"] / batch_records
        return sample

    return turn


def list_offsets(cluster: Cluster, megabytes: int) -> Turn:
    """Four clients look up random times in a partition that is in the page cache."""
    topic = cluster.create(1, f"segment.bytes={128 << 20}")
    flags = {"records": 80, "first_ms": int(time.time() * 1000) - 86_400_000}
    batches = fill(cluster, topic, megabytes, **flags)["requests"]

    def turn(secs: float) -> Sample:
        cache(cluster.segments(topic))
        return run(cluster, "list-offsets", topic, secs=secs, clients=4, span_ms=batches, **flags)

    return turn


def events(cluster: Cluster) -> Path:
    path = cluster.data.parent / "events.jsonl"
    if not path.exists():
        with path.open("w") as file:
            subprocess.run([load_program(), f"-records={LINES}", "events"], stdout=file, check=True)
    return path


def timed_command(cluster: Cluster, script: Callable[[str], str], counts_broker: bool) -> Turn:
    """Runs a shell script that writes `LINES` records to the topic that it is given. The CPU time includes its own."""

    def once() -> Sample:
        topic = cluster.create(6)
        with metered(cluster) as sample:
            _, status, used = os.wait4(os.spawnlp(os.P_NOWAIT, "sh", "sh", "-c", f"({script(topic)}) 2>/dev/null >/dev/null"), 0)
        if status:
            raise RuntimeError(f"{script(topic)}: exit code {os.waitstatus_to_exitcode(status)}")

        sample.units = LINES
        sample.cpu_secs = used.ru_utime + used.ru_stime + (sample.cpu_secs if counts_broker else 0)
        cluster.delete(topic)
        return sample

    return repeated(once)


def kcat(cluster: Cluster) -> str:
    return f"kcat -q -b {cluster.bootstrap}"


def produce_lines(cluster: Cluster, with_kcat: bool) -> Turn:
    command = f"{kcat(cluster)} -P -t" if with_kcat else f"{cluster.binary} --brokers {cluster.bootstrap} produce"
    path = events(cluster)
    return timed_command(cluster, lambda topic: f"{command} {topic} <{path}", counts_broker=False)


def copy_topic(cluster: Cluster, with_kcat: bool) -> Turn:
    """The target has another number of partitions, so that each record is assigned to one by its key."""
    source = cluster.create(4)
    # The first comma of each event ends its ID.
    subprocess.run(f"{kcat(cluster)} -P -K, -X partitioner=murmur2 -t {source} <{events(cluster)}", shell=True, check=True)

    def script(target: str) -> str:
        if not with_kcat:
            return f"{cluster.binary} --brokers {cluster.bootstrap} topic copy {source} {target} --yes"
        prefetch = "-X fetch.wait.max.ms=10 -X queued.min.messages=10000000 -X queued.max.messages.kbytes=2000000"
        return f"{kcat(cluster)} -C -K, -t {source} -e {prefetch} | {kcat(cluster)} -P -K, -X partitioner=murmur2 -t {target}"

    return timed_command(cluster, script, counts_broker=True)
