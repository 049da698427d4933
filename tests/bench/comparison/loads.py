"""The rows of the comparison."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from .background import compaction, move, replay, scrub
from .clusters import Cluster
from .meter import Sample, Turn
from .requests import copy_topic, list_offsets, over_http, produce_lines, requests, tail
from .streams import cached_fetch, during_deletion, java_producer, kload, prebuilt, with_retention

# Creates and fills a load's topics.
type Prepare = Callable[[Cluster], Turn]


@dataclass(frozen=True)
class Rival:
    """Takes Kafka's place, and uses the same Alluvium."""

    name: str
    prepare: Prepare


@dataclass(frozen=True)
class Load:
    title: str
    unit: str
    prepare: Prepare
    nodes: int = 1
    percentiles: tuple[str, ...] = ()
    has_fixed_rate: bool = False
    with_write_caching: bool = False
    # Whether a turn takes so long that Kafka is warmed up by the row above instead.
    is_long: bool = False
    rival: Rival | None = None


def on_one_core(prepare: Prepare) -> Prepare:
    def prepare_pinned(cluster: Cluster) -> Turn:
        turn = prepare(cluster)

        def pinned(secs: float) -> Sample:
            with cluster.on_one_core():
                return turn(secs)

        return pinned

    return prepare_pinned


def stream(title: str, prepare: Prepare) -> Load:
    return Load(title, "MB", prepare, with_write_caching=True)


def beside_writes(title: str, prepare: Prepare) -> Load:
    return Load(title, "MB", prepare, percentiles=("p99",))


def end_to_end(title: str, prepare: Prepare, percentiles: tuple[str, ...] = ("p50", "p99")) -> Load:
    return Load(title, "MB", prepare, percentiles=percentiles, has_fixed_rate=True, with_write_caching=True)


LIBRDKAFKA = stream("librdkafka, default settings", lambda cluster: kload(cluster, "produce", 6, "-D", 1))
JAVA = stream("Java, default settings", java_producer)
IDEMPOTENT = stream("idempotent librdkafka, 16 KiB batches", lambda cluster: kload(cluster, "produce", 6))
PREBUILT_16K = stream("prebuilt batches of 16 KiB", lambda cluster: prebuilt(cluster, 6, 16 << 10))
PREBUILT_128K = stream("prebuilt batches of 128 KiB", lambda cluster: prebuilt(cluster, 6, 128 << 10))
STEADY = end_to_end("100,000 records/s, default settings", lambda cluster: kload(cluster, "e2e", 6, "-r", 100_000, "-D", 1))
SMALL = Load("200 producers, batches of five", "record", lambda cluster: requests(cluster, "produce", 120, clients=200, records=5))
COMMITS = Load("offset commits of 100 groups", "commit", lambda cluster: requests(cluster, "commit", 10, clients=100, width=10))
LARGE_BATCHES = ("-B", 128 << 10, "-L", 10)

ONE_NODE = [
    beside_writes("cold replay of 1 GB", lambda cluster: replay(cluster, is_cold=True)),
    beside_writes("cached replay of 1 GB", lambda cluster: replay(cluster, is_cold=False)),
    beside_writes("compaction of 400 MB", lambda cluster: compaction(cluster, 400)),
    replace(beside_writes("compaction of 4 GB", lambda cluster: compaction(cluster, 4000)), is_long=True),
    replace(beside_writes("scrubbing, against Kafka's cold replay", scrub), is_long=True),
    Load("tailing 6 partitions", "batch", lambda cluster: tail(cluster, 6), has_fixed_rate=True),
    Load("tailing 1,000 partitions", "batch", lambda cluster: tail(cluster, 1000), has_fixed_rate=True),
    Load("ListOffsets by time in 1 GB", "lookup", lambda cluster: list_offsets(cluster, 1000)),
    Load("ListOffsets by time in 10 GB", "lookup", lambda cluster: list_offsets(cluster, 10_000), is_long=True),
    COMMITS,
    SMALL,
    Load("50 partitions per request", "record", lambda cluster: requests(cluster, "produce", 1000, clients=20, width=50, records=2)),
    Load("gzip batches of 200", "record", lambda cluster: requests(cluster, "produce", 6, clients=6, depth=5, records=200, gzip=True)),
    Load("one producer's transactions, older protocol", "transaction", lambda cluster: requests(cluster, "transact", 12, width=2)),
    Load("one producer's transactions, Java 4's protocol", "transaction", lambda cluster: requests(cluster, "transact", 12, width=2, v2=True)),
    Load("50 producers' transactions", "transaction", lambda cluster: requests(cluster, "transact", 12, clients=50, width=2, v2=True)),
    Load(
        "HTTP produce, 100 records per request",
        "record",
        lambda cluster: over_http(cluster, clients=32, records=100),
        rival=Rival("the Kafka port", lambda cluster: requests(cluster, "produce", 1, clients=32, records=100)),
    ),
    Load(
        "`produce`, the client's CPU",
        "record",
        lambda cluster: produce_lines(cluster, with_kcat=False),
        rival=Rival("kcat", lambda cluster: produce_lines(cluster, with_kcat=True)),
    ),
    Load(
        "`topic copy` by key, client and broker",
        "record",
        lambda cluster: copy_topic(cluster, with_kcat=False),
        rival=Rival("kcat", lambda cluster: copy_topic(cluster, with_kcat=True)),
    ),
    LIBRDKAFKA,
    JAVA,
    IDEMPOTENT,
    stream("idempotent librdkafka, 128 KiB to one partition", lambda cluster: kload(cluster, "produce", 1, *LARGE_BATCHES)),
    stream("idempotent librdkafka over TLS", lambda cluster: kload(cluster, "produce", 6, "-s", 1000, *LARGE_BATCHES, *cluster.over_tls())),
    PREBUILT_16K,
    stream("prebuilt batches of 16 KiB to 64 partitions", lambda cluster: prebuilt(cluster, 64, 16 << 10)),
    PREBUILT_128K,
    Load("fetch from the page cache", "MB", cached_fetch),
    end_to_end("1,000 records/s", lambda cluster: kload(cluster, "e2e", 1, "-r", 1000, "-L", 0)),
    replace(end_to_end("1,000 records/s while 512 MB are deleted", during_deletion, ("p99", "p99.9")), is_long=True),
    STEADY,
    end_to_end("100,000 records/s, idempotent", lambda cluster: kload(cluster, "e2e", 6, "-r", 100_000)),
    replace(end_to_end("100,000 records/s with rolls and retention", with_retention, ("p99.9",)), is_long=True),
]

THREE_NODES = [
    PREBUILT_16K,
    PREBUILT_128K,
    LIBRDKAFKA,
    IDEMPOTENT,
    *(Load(f"{load.title}, brokers on one core", "MB", on_one_core(load.prepare)) for load in (LIBRDKAFKA, IDEMPOTENT, JAVA)),
    STEADY,
    SMALL,
    COMMITS,
    beside_writes("moving 100 MB in batches of two", lambda cluster: move(cluster, 100, records=2)),
    beside_writes("moving 600 MB in batches of 80", lambda cluster: move(cluster, 600, records=80)),
]

LOADS = [*ONE_NODE, *(replace(load, title=f"3 replicas: {load.title}", nodes=3) for load in THREE_NODES)]
