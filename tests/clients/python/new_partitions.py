"""Grows a topic from 3 to 12 partitions under load. Usage: BOOTSTRAP TOPIC GROUP-PROTOCOL"""

import sys
import time

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, NewTopic, ResourceType

bootstrap, topic, protocol = sys.argv[1:]
common = {"bootstrap.servers": bootstrap}
deadline = time.monotonic() + 120


class Group:
    def __init__(self, name):
        self.name = f"{topic}-{name}"
        self.seen = set()
        settings = {"group.id": self.name, "group.protocol": protocol, "auto.offset.reset": "latest"}
        settings |= {"auto.commit.interval.ms": 200, "topic.metadata.refresh.interval.ms": 2000}
        self.members = [Consumer(common | settings) for _ in range(2)]
        for member in self.members:
            member.subscribe([topic])
        # A member's request would wait behind its JoinGroup, and that for a poll of the other member.
        self.observer = Consumer(common | {"group.id": self.name})

    def poll(self):
        for member in self.members:
            for message in member.consume(1000, 0.005):
                if message.error() is None:
                    self.seen.add((message.partition(), int(message.value())))

    def has_committed(self):
        offsets = self.observer.committed([TopicPartition(topic, index) for index in range(3)], timeout=30)
        return all(offset.offset > 0 for offset in offsets)

    def reads(self, partitions):
        return len({partition for partition, _ in self.seen}) == partitions


admin = AdminClient(common)
admin.create_topics([NewTopic(topic, 3)])[topic].result()
entry = ConfigEntry("offsets.new.partitions.from.start", "false", incremental_operation=AlterConfigOpType.SET)
resource = ConfigResource(ResourceType.GROUP, f"{topic}-plain", incremental_configs=[entry])
admin.incremental_alter_configs([resource])[resource].result()

safe, plain = Group("safe"), Group("plain")
sent = []


def run_until(is_done, producer=None, partitions=0):
    while not is_done():
        assert time.monotonic() < deadline, f"timed out: {len(sent)} sent, {len(safe.seen)} and {len(plain.seen)} read"
        if producer is not None:
            for partition in range(partitions):
                producer.produce(topic, str(len(sent)), partition=partition)
                sent.append((partition, len(sent)))
            assert producer.flush(30) == 0
        safe.poll()
        plain.poll()


run_until(lambda: safe.has_committed() and plain.has_committed(), Producer(common), 3)

before = len(sent)
admin.create_partitions([NewPartitions(topic, 12)])[topic].result()
# A new producer knows the new partitions at once.
run_until(lambda: safe.reads(12) and plain.reads(12), Producer(common), 12)

expected, last = set(sent[before:]), set(sent[-12:])
run_until(lambda: last <= safe.seen and last <= plain.seen)
lost, lost_by_plain = len(expected - safe.seen), len(expected - plain.seen)
print(f"{protocol}: of {len(expected)} records, {lost} were skipped by default and {lost_by_plain} with Kafka's behaviour")
assert lost == 0 and lost_by_plain > 0

for member in [*safe.members, *plain.members, safe.observer, plain.observer]:
    member.close()
print("ok")
