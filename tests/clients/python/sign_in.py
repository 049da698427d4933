"""sign_in.py confluent|kafka BOOTSTRAP FOLDER: writes and reads a record as ann by each mechanism, with the certificates in FOLDER."""

import sys
import time
from pathlib import Path

client, bootstrap, folder = sys.argv[1:]
ca, own = f"{folder}/ca.pem", f"{folder}/client.pem"


def confluent(mechanism, topic):
    from confluent_kafka import Consumer, Producer

    settings = {"bootstrap.servers": bootstrap, "security.protocol": "SASL_SSL", "sasl.mechanism": mechanism}
    settings |= {"ssl.ca.location": ca, "ssl.certificate.location": own, "ssl.key.location": own}
    if mechanism == "OAUTHBEARER":
        settings["oauth_cb"] = lambda _: (Path(folder, "token").read_text(), time.time() + 3600)
    else:
        settings |= {"sasl.username": "ann", "sasl.password": "secret"}
    producer = Producer(settings | {"enable.idempotence": True})
    producer.produce(topic, b"one")
    assert producer.flush(30) == 0
    consumer = Consumer(settings | {"group.id": topic, "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    assert consumer.poll(30).value() == b"one"
    consumer.close()


def kafka(mechanism, topic):
    from kafka import KafkaConsumer, KafkaProducer

    settings = {"bootstrap_servers": bootstrap, "security_protocol": "SASL_SSL", "sasl_mechanism": mechanism}
    settings |= {"ssl_cafile": ca, "ssl_certfile": own, "ssl_keyfile": own, "sasl_plain_username": "ann", "sasl_plain_password": "secret"}
    producer = KafkaProducer(**settings)
    producer.send(topic, b"one").get(30)
    producer.close()
    consumer = KafkaConsumer(topic, group_id=topic, auto_offset_reset="earliest", **settings)
    assert next(consumer).value == b"one"
    consumer.close()


for mechanism in ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] + ["OAUTHBEARER"] * (client == "confluent"):
    {"confluent": confluent, "kafka": kafka}[client](mechanism, f"ann-{client}-{mechanism}")
print("ok")
