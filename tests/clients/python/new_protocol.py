"""A member with group.protocol=consumer subscribes by a pattern and commits; the next one goes on from there."""
import os
import sys

from confluent_kafka import Consumer, Producer

bootstrap, topic = sys.argv[1:]
producer = Producer({"bootstrap.servers": bootstrap})
for value in b"first", b"second":
    producer.produce(topic, value)
    assert producer.flush(30) == 0
    consumer = Consumer({"bootstrap.servers": bootstrap, "client.rack": os.getenv("CLIENT_RACK", ""),
                         "group.id": topic, "group.protocol": "consumer", "auto.offset.reset": "earliest"})
    consumer.subscribe([f"^{topic}.*"])
    assert consumer.poll(60).value() == value
    consumer.commit(asynchronous=False)
    consumer.close()
print("ok")
