"""Producers and consumers of librdkafka and Java, and prebuilt batches. The unit is a megabyte."""

import json
import os
import re
import signal
import subprocess
import time
from typing import Any

from .clusters import PEER_SCRIPTS, POLL_SECS, Cluster, output_of
from .meter import Sample, Turn, metered, repeated

RECORD_BYTES = 100
DELETED_BYTES = 512_000_000
# kload's e2e mode connects for half a second, and discards the latencies of the next second.
DELETION_DELAY_SECS = 2
# Alluvium takes this long to free the deleted topic, and Kafka frees it at once.
DELETION_SECS = 17
FREEING_TIMEOUT_SECS = 120
RETENTION_SECS = 60
RETAINED_BYTES = 10 << 20


def create(cluster: Cluster, partitions: int, *settings: str) -> str:
    topic = cluster.create(partitions, *settings)
    # The first write to a partition is not the steady state: Kafka maps two index files of 10 MB.
    cluster.kload("rawproduce", topic, "-B", 110, "-n", 2 * partitions, "-c", 1)
    return topic


def record(sample: Sample, result: dict[str, Any]) -> None:
    if result["errors"]:
        raise RuntimeError(f"kload had errors: {result}")
    sample.units, sample.secs = result["bytes"] / 1e6, result["secs"]
    if "p50_ms" in result:
        sample.percentiles_ms = {"p50": result["p50_ms"], "p99": result["p99_ms"], "p99.9": result["p999_ms"]}


def kload(cluster: Cluster, mode: str, partitions: int, *arguments: object) -> Turn:
    def turn(secs: float) -> Sample:
        topic = create(cluster, partitions)
        # The latencies of the first second are discarded.
        duration = secs + 1 if mode == "e2e" else secs
        with metered(cluster) as sample:
            record(sample, cluster.kload(mode, topic, "-d", duration, "-W", 1, *arguments))
        cluster.delete(topic)
        return sample

    return turn


def prebuilt(cluster: Cluster, partitions: int, batch_bytes: int) -> Turn:
    return kload(cluster, "rawproduce", partitions, "-c", 6, "-q", 8, "-B", batch_bytes)


def cached_fetch(cluster: Cluster) -> Turn:
    topic = create(cluster, 6)
    cluster.kload("rawproduce", topic, "-n", 700_000_000 // RECORD_BYTES, "-c", 6)

    def once() -> Sample:
        with metered(cluster) as sample:
            record(sample, cluster.kload("rawconsume", topic, "-c", 6))
        return sample

    def turn(secs: float) -> Sample:
        once()
        return repeated(once)(secs)

    return turn


def java_producer(cluster: Cluster) -> Turn:
    """Kafka's ProducerPerformance with the client's defaults. It cannot run for a time, so the count follows the last rate."""
    records_per_sec = 300_000.0

    def turn(secs: float) -> Sample:
        nonlocal records_per_sec
        topic = create(cluster, 6)
        # The client's own JIT compiler needs some seconds.
        count = int(records_per_sec * 2 * secs)
        arguments = ["--topic", topic, "--num-records", count, "--record-size", RECORD_BYTES, "--throughput", -1]
        with metered(cluster) as sample:
            printed = output_of(PEER_SCRIPTS / "kafka-run", "ProducerPerformance", "--bootstrap-server", cluster.bootstrap, *arguments)
            sent, records_per_sec = map(float, re.findall(r"(\d+) records sent, ([\d.]+) records/sec", printed)[-1])
            sample.units, sample.secs = sent * RECORD_BYTES / 1e6, sent / records_per_sec
        cluster.delete(topic)
        if sent != count:
            raise RuntimeError(f"ProducerPerformance sent {sent:.0f} of {count} records")
        return sample

    return turn


def during_deletion(cluster: Cluster) -> Turn:
    """The latency on one topic while another one is deleted. The measurement lasts at least until all its blocks are free."""

    def turn(_secs: float) -> Sample:
        live, old = create(cluster, 1), create(cluster, 1)
        cluster.kload("rawproduce", old, "-s", 1000, "-B", 128 << 10, "-n", DELETED_BYTES // 1000)
        # A broker may still be moving the last batches from its memory into the files.
        time.sleep(POLL_SECS)
        os.sync()
        space_before = cluster.disk_space()

        command = cluster.kload_command("e2e", live, "-r", 1000, "-L", 0, "-d", DELETION_SECS + FREEING_TIMEOUT_SECS)
        with metered(cluster) as sample, subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as running:
            try:
                time.sleep(DELETION_DELAY_SECS)
                deleted_at = time.monotonic()
                cluster.kload("rmtopic", old)
                cluster.topics.remove(old)

                time.sleep(DELETION_SECS)
                while space_before - cluster.disk_space() < 0.98 * DELETED_BYTES:
                    if running.poll() is not None:
                        raise RuntimeError("the deleted topic is still on disk")
                    time.sleep(POLL_SECS)
            finally:
                running.send_signal(signal.SIGUSR1)
            result = json.loads(running.communicate()[0])
            record(sample, result)

        if deleted_at < result["measured_from_s"]:
            raise RuntimeError("the topic was deleted before the measurement began")
        cluster.delete(live)
        return sample

    return turn


def with_retention(cluster: Cluster) -> Turn:
    """The latency while each partition rolls about ten times. Fails unless most of what was written has left the disk at the end."""

    def turn(_secs: float) -> Sample:
        topic = create(cluster, 6, f"segment.bytes={RETAINED_BYTES}", f"retention.bytes={RETAINED_BYTES}")
        space_before = cluster.disk_space()
        with metered(cluster) as sample:
            record(sample, cluster.kload("e2e", topic, "-r", 100_000, "-d", RETENTION_SECS))

        retained_megabytes = (cluster.disk_space() - space_before) / 1e6
        if retained_megabytes > sample.units / 2:
            raise RuntimeError(f"{retained_megabytes:.0f} MB are still on disk")
        cluster.delete(topic)
        return sample

    return turn
