"""tls.py BOOTSTRAP FOLDER: prints the topic `sealed`, with the certificates in FOLDER."""

import sys

from confluent_kafka import Consumer, KafkaError

bootstrap, folder = sys.argv[1:]
consumer = Consumer(
    {
        "bootstrap.servers": bootstrap,
        "security.protocol": "SSL",
        "ssl.ca.location": f"{folder}/ca.pem",
        "ssl.certificate.location": f"{folder}/client.pem",
        "ssl.key.location": f"{folder}/client.pem",
        "group.id": "readers",
        "auto.offset.reset": "earliest",
        "enable.partition.eof": True,
    }
)
consumer.subscribe(["sealed"])
while True:
    message = consumer.poll(30)
    if message is None:
        sys.exit("nothing comes")
    if message.error():
        if message.error().code() == KafkaError._PARTITION_EOF:
            break
        sys.exit(str(message.error()))
    print(message.value().decode())
consumer.close()
