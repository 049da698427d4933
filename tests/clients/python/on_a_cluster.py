"""on_a_cluster.py BOOTSTRAP (write TRANSACTIONS | read TOPIC END): the two steps of a case in on_a_cluster.rs, with confluent-kafka."""

import sys
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

PARTITIONS = 12
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
bootstrap, step, *arguments = sys.argv[1:]


def write(codec):
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": codec, "compression.type": codec})
    producer.init_transactions()
    errors = []
    for number in range(int(arguments[0])):
        producer.begin_transaction()
        for partition in range(PARTITIONS):
            for topic in ("all", "last"):
                producer.produce(topic, f"{codec} {number} {partition}", "key", partition, headers={"padding": bytes(300)},
                                 on_delivery=lambda error, _: errors.append(error))
        producer.flush()
        assert not any(errors), set(errors)
        (producer.abort_transaction if number % 4 == 2 else producer.commit_transaction)()


def read(topic, end):
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "unused", "enable.auto.commit": False,
                         "isolation.level": "read_committed", "check.crcs": True})
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)])
    ends = 0
    while ends < PARTITIONS:
        message = consumer.poll()
        assert not message.error(), message.error()
        print(message.value().decode())
        ends += message.value().decode() == end
    consumer.close()


if step == "read":
    read(*arguments)
else:
    with ThreadPoolExecutor(len(CODECS)) as threads:
        list(threads.map(write, CODECS))
