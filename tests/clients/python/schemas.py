"""schemas.py BOOTSTRAP WRITER_URL READER_URL SOURCES COMPILED [read]: the client program that schemas.rs describes.

With `read`, it writes nothing, and expects a third record in each topic.
"""

import sys
from importlib import import_module
from pathlib import Path

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf.json_format import ParseDict

bootstrap, writer_url, reader_url, sources, compiled, *only_read = sys.argv[1:]
sys.path.append(compiled)
messages = import_module("order_pb2")
# With `use.latest.version`, the serializer finds only top-level messages.
MESSAGES = {"proto-auto": messages.Events.Placed, "proto-latest": messages.Order}
ORDER = {"id": 7, "customer": {"name": "Ada"}, "placed": "2026-01-02T03:04:05Z"}
TYPES = {"avsc": "AVRO", "proto": "PROTOBUF", "json": "JSON"}
HEADER = {"schema.id.serializer": header_schema_id_serializer}
LOOKUP = {"auto.register.schemas": False}
LATEST = LOOKUP | {"use.latest.version": True}


def order(topic):
    return ParseDict(ORDER, MESSAGES[topic]()) if topic in MESSAGES else ORDER


def write(kind):
    registry = SchemaRegistryClient({"url": writer_url})
    customer = f"customer.{kind}"
    registry.register_schema(customer, Schema(Path(sources, customer).read_text(), TYPES[kind]))
    reference = SchemaReference("shop.Customer" if kind == "avsc" else customer, customer, 1)
    schema = Schema(Path(sources, f"order.{kind}").read_text(), TYPES[kind], [reference])
    registry.register_schema(f"{kind}-latest-value", schema)

    producer = Producer({"bootstrap.servers": bootstrap, "enable.idempotence": True})
    errors = []
    for suffix, conf in [("auto", {}), ("auto", LOOKUP | HEADER), ("latest", LATEST), ("latest", LATEST | HEADER)]:
        topic = f"{kind}-{suffix}"
        # A new client has an empty cache.
        registry = SchemaRegistryClient({"url": writer_url})
        if kind == "avsc":
            serializer = AvroSerializer(registry, schema if suffix == "auto" else None, conf=conf)
        elif kind == "proto":
            serializer = ProtobufSerializer(MESSAGES[topic], registry, conf)
        else:
            serializer = JSONSerializer(schema if suffix == "auto" else None, registry, conf=conf)
        context = SerializationContext(topic, MessageField.VALUE, [])
        value = serializer(order(topic), context)
        producer.produce(topic, value, headers=context.headers, on_delivery=lambda error, _: errors.append(error))
    producer.flush(60)
    assert errors == [None] * 4, (kind, errors)


def read(count):
    registry = SchemaRegistryClient({"url": reader_url})
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "readers", "enable.auto.commit": False})
    consumer.assign([TopicPartition(f"{kind}-{suffix}", 0, OFFSET_BEGINNING) for kind in TYPES for suffix in ("auto", "latest")])
    for _ in range(count):
        record = consumer.poll(60)
        assert record is not None and not record.error(), record and record.error()
        topic = record.topic()
        if topic.startswith("avsc"):
            deserializer = AvroDeserializer(registry)
        elif topic.startswith("proto"):
            deserializer = ProtobufDeserializer(MESSAGES[topic], schema_registry_client=registry)
        else:
            deserializer = JSONDeserializer(None, schema_registry_client=registry)
        value = deserializer(record.value(), SerializationContext(topic, MessageField.VALUE, record.headers()))
        assert value == order(topic), (topic, record.offset(), value)
        assert bool(record.headers()) == (record.offset() == 1), (topic, record.offset(), record.headers())
    consumer.close()


if not only_read:
    for kind in TYPES:
        write(kind)
read(18 if only_read else 12)
print("ok")
