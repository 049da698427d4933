"""on_a_cluster.py BOOTSTRAP (write TRANSACTIONS | read TOPIC END): the two steps of a case in on_a_cluster.rs, with confluent-kafka.

on_a_cluster.py BOOTSTRAP failover PID: commits offsets of nine groups in transactions,
before and after it pauses, and then kills, the node with this PID.
"""

import contextlib
import faulthandler
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaException, Producer, TopicPartition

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
    consumer = Consumer({"bootstrap.servers": bootstrap, "client.rack": os.getenv("CLIENT_RACK", ""),
                         "group.id": "unused", "enable.auto.commit": False,
                         "isolation.level": "read_committed", "check.crcs": True})
    consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)])
    ends = 0
    while ends < PARTITIONS:
        message = consumer.poll()
        assert not message.error(), message.error()
        print(message.value().decode())
        ends += message.value().decode() == end
    consumer.close()


def commit_offset(producer, group):
    producer.begin_transaction()
    for partition in range(PARTITIONS):
        producer.produce("all", "value", partition=partition)
    producer.send_offsets_to_transaction([TopicPartition("all", 0, 1)], group)
    producer.commit_transaction()


def refresh_metadata(producer):
    # the request may go to the paused broker
    with contextlib.suppress(KafkaException):
        producer.list_topics("all", timeout=1.5)


def failover(pid):
    producers = [Producer({"bootstrap.servers": bootstrap, "transactional.id": f"writer-{it * 7}"}) for it in range(9)]
    groups = [Consumer({"group.id": f"group-{it}"}).consumer_group_metadata() for it in range(9)]
    with ThreadPoolExecutor(len(producers)) as threads:
        list(threads.map(Producer.init_transactions, producers))
        # any new connection would end the hang, so all are opened before
        for _ in range(4):
            list(threads.map(commit_offset, producers, groups))
            time.sleep(1)
        # the call that hangs ignores its timeout
        faulthandler.dump_traceback_later(60, exit=True)
        os.kill(int(pid), signal.SIGSTOP)
        try:
            time.sleep(1.5)
            list(threads.map(refresh_metadata, producers))
        finally:
            os.kill(int(pid), signal.SIGCONT)
        list(threads.map(commit_offset, producers, groups))
        faulthandler.dump_traceback_later(60, exit=True)
        os.kill(int(pid), signal.SIGKILL)
        list(threads.map(commit_offset, producers, groups))


if step == "read":
    read(*arguments)
elif step == "failover":
    failover(*arguments)
else:
    with ThreadPoolExecutor(len(CODECS)) as threads:
        list(threads.map(write, CODECS))
