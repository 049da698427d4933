"""Work that reads much of a log, beside a producer whose latency it must not spoil. The unit is a megabyte."""

import os
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from common import usage

from .clusters import Cluster
from .meter import Client, Sample, Turn, beside_writes, fill, repeated

POLL_SECS = 0.01
TIMEOUT_SECS = 900
BYTES_PER_RECORD = 210
# A broker reads less than this for other reasons.
SCRUB_START_BYTES = 50e6


def evict(files: list[Path]) -> None:
    os.sync()
    for path in files:
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cache(files: list[Path]) -> None:
    with open(os.devnull, "wb") as nowhere:
        for path in files:
            with path.open("rb") as file:
                while os.sendfile(nowhere.fileno(), file.fileno(), None, 1 << 30):
                    pass


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECS
    while not is_done():
        if time.monotonic() > deadline:
            raise RuntimeError(f"{what} has not ended after {TIMEOUT_SECS} s")
        time.sleep(POLL_SECS)


def filled_gigabyte(cluster: Cluster) -> str:
    topic = cluster.create(6, f"segment.bytes={128 << 20}")
    fill(cluster, topic, 1000, clients=6, records=320)
    return topic


def replay(cluster: Cluster, is_cold: bool) -> Turn:
    """Four consumers each read their own quarter of six partitions."""
    topic, other = filled_gigabyte(cluster), cluster.create(1)

    def once() -> Sample:
        (evict if is_cold else cache)(cluster.segments(topic))
        consumers = Client(cluster, "fetch", topic, clients=4)
        with beside_writes(cluster, other) as sample:
            sample.units = consumers.start().wait()["bytes"] / 1e6
        return sample

    return repeated(once)


def scrub(cluster: Cluster) -> Turn:
    """Kafka checks no segments, so its side is a cold replay."""
    if cluster.is_kafka:
        return replay(cluster, is_cold=True)
    topic, other = cluster.create(1, f"segment.bytes={128 << 20}"), cluster.create(1)
    fill(cluster, topic, 8000, records=320)

    def once() -> Sample:
        evict(cluster.segments(topic))
        read_before = usage.total(cluster.pids, "io", "read_bytes")
        cluster.command("cluster", "config", "set", "log.check.interval.ms=1000")
        wait_until("the wait for a scrub", lambda: usage.total(cluster.pids, "io", "read_bytes") > read_before + SCRUB_START_BYTES)

        with beside_writes(cluster, other) as sample:
            read_before = usage.total(cluster.pids, "io", "read_bytes")
            time.sleep(2)
            sample.units = (usage.total(cluster.pids, "io", "read_bytes") - read_before) / 1e6
        cluster.command("cluster", "config", "unset", "log.check.interval.ms")

        # The pass goes on to its end.
        while read_before != (read_before := usage.total(cluster.pids, "io", "read_bytes")):
            time.sleep(1)
        return sample

    return repeated(once)


def compacted_offset(cluster: Cluster, topic: str) -> int:
    log = cluster.data / "node1" / "log"
    with suppress(FileNotFoundError, IndexError):
        if cluster.is_kafka:
            return int(re.findall(rf"^{topic} 0 (\d+)$", (log / "cleaner-offset-checkpoint").read_text(), re.MULTILINE)[0])
        return int((log / f"{topic}-0" / "cleaner-offset-checkpoint").read_text().split()[0])
    return 0


def compaction(cluster: Cluster, megabytes: int) -> Turn:
    """One partition of about twelve segments, with ten records for each key, from the change of its policy on."""
    other = cluster.create(1)

    def once() -> Sample:
        topic = cluster.create(1, f"segment.bytes={megabytes * 80_000}", "min.cleanable.dirty.ratio=0.001")
        fill(cluster, topic, megabytes, records=80, keys=megabytes * 100_000 // BYTES_PER_RECORD)
        time.sleep(1)
        *closed, active = cluster.segments(topic)
        cache(closed)

        with beside_writes(cluster, other) as sample:
            sample.units = sum(path.stat().st_size for path in closed) / 1e6
            cluster.command("topic", "config", "set", topic, "cleanup.policy=compact", "--yes")
            wait_until("compaction", lambda: compacted_offset(cluster, topic) >= int(active.stem))
        cluster.delete(topic)
        return sample

    return repeated(once)


def move(cluster: Cluster, megabytes: int, records: int) -> Turn:
    """A partition with one replica gets a second one."""
    topic, other = cluster.create(1, replicas=1), cluster.create(1)
    written = fill(cluster, topic, megabytes, clients=8, records=records)["bytes"]
    source = next(node for node in (1, 2, 3) if cluster.segments(topic, node))
    target = source % 3 + 1

    def reassign(*nodes: int) -> None:
        cluster.command("cluster", "reassign", topic, f"0:{','.join(map(str, nodes))}", "--yes")

    def is_moved() -> bool:
        copied = sum(path.stat().st_size for path in cluster.segments(topic, target))
        return copied >= 0.99 * written and topic not in cluster.command("cluster", "moves")

    def once() -> Sample:
        cache(cluster.segments(topic))
        with beside_writes(cluster, other) as sample:
            sample.units = written / 1e6
            reassign(source, target)
            wait_until("the move", is_moved)

        with cluster.freeing(cluster.segments(topic, target)):
            reassign(source)
            wait_until("the removal of the copy", lambda: not cluster.segments(topic, target))
        return sample

    return repeated(once)
