"""kafka_python_on_a_cluster.py BOOTSTRAP (write TRANSACTIONS | read TOPIC END): the two steps of a case in on_a_cluster.rs."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

from kafka import KafkaConsumer, KafkaProducer, TopicPartition

PARTITIONS = 12
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
bootstrap, step, *arguments = sys.argv[1:]


def write(codec):
    producer = KafkaProducer(bootstrap_servers=bootstrap, transactional_id=codec, compression_type=None if codec == "none" else codec)
    producer.init_transactions()
    for number in range(int(arguments[0])):
        producer.begin_transaction()
        sent = [
            producer.send(topic, f"{codec} {number} {partition}".encode(), b"key", [("padding", bytes(300))], partition)
            for partition in range(PARTITIONS)
            for topic in ("all", "last")
        ]
        for one in sent:
            one.get()
        (producer.abort_transaction if number % 4 == 2 else producer.commit_transaction)()
    producer.close()


def read(topic, end):
    consumer = KafkaConsumer(bootstrap_servers=bootstrap, isolation_level="read_committed", auto_offset_reset="earliest",
                             client_rack=os.getenv("CLIENT_RACK", ""))
    consumer.assign([TopicPartition(topic, partition) for partition in range(PARTITIONS)])
    ends = 0
    while ends < PARTITIONS:
        value = next(consumer).value.decode()
        print(value)
        ends += value == end
    consumer.close()


if step == "read":
    read(*arguments)
else:
    with ThreadPoolExecutor(len(CODECS)) as threads:
        list(threads.map(write, CODECS))
