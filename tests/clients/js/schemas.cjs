// schemas.cjs BOOTSTRAP WRITER_URL READER_URL SOURCES COMPILED: the client program that schemas.rs describes.

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { createFileRegistry, createMutableRegistry, fromBinary, fromJson, toJson } = require("@bufbuild/protobuf");
const { FileDescriptorSetSchema } = require("@bufbuild/protobuf/wkt");
const confluent = require("@confluentinc/schemaregistry");
const { Kafka, Partitioners, logLevel } = require("kafkajs");

const [bootstrap, writerUrl, readerUrl, sources, compiled] = process.argv.slice(2);
const descriptors = fromBinary(FileDescriptorSetSchema, readFileSync(`${compiled}/order.binpb`));
const Order = createFileRegistry(descriptors).getMessage("shop.Events.Placed");
const ORDER = { id: 7, customer: { name: "Ada" }, placed: "2026-01-02T03:04:05Z" };
const FORMATS = {
  avsc: { schemaType: "AVRO", Serializer: confluent.AvroSerializer, Deserializer: confluent.AvroDeserializer },
  proto: { schemaType: "PROTOBUF", Serializer: confluent.ProtobufSerializer, Deserializer: confluent.ProtobufDeserializer },
  json: { schemaType: "JSON", Serializer: confluent.JsonSerializer, Deserializer: confluent.JsonDeserializer },
};
const HEADER = { schemaIdSerializer: confluent.HeaderSchemaIdSerializer };
// The client cannot validate with the JSON schema that it derives from an order, because its validator lacks the format `date-time`.
const LATEST = { useLatestVersion: true, validate: true };
const WRITES = [["auto", { autoRegisterSchemas: true }], ["auto", HEADER], ["latest", LATEST], ["latest", { ...LATEST, ...HEADER }]];
const { VALUE } = confluent.SerdeType;
const kafka = new Kafka({ brokers: [bootstrap], logLevel: logLevel.NOTHING });
// A new client has an empty cache.
const client = (url) => new confluent.SchemaRegistryClient({ baseURLs: [url] });

async function write(producer, kind) {
  const { schemaType, Serializer } = FORMATS[kind];
  const source = (name) => ({ schemaType, schema: readFileSync(`${sources}/${name}`, "utf8") });
  const subject = `customer.${kind}`;
  await client(writerUrl).register(subject, source(subject), false);
  const references = [{ name: kind === "avsc" ? "shop.Customer" : subject, subject, version: 1 }];
  await client(writerUrl).register(`${kind}-latest-value`, { ...source(`order.${kind}`), references }, false);

  for (const [suffix, config] of WRITES) {
    const serializer = new Serializer(client(writerUrl), VALUE, { ...config, registry: createMutableRegistry(Order) });
    const topic = `${kind}-${suffix}`;
    const headers = {};
    const value = await serializer.serialize(topic, kind === "proto" ? fromJson(Order, ORDER) : ORDER, headers);
    await producer.send({ topic, messages: [{ value, headers }] });
  }
}

async function check(topic, { value, headers, offset }) {
  const [kind, suffix] = topic.split("-");
  const deserializer = new FORMATS[kind].Deserializer(client(readerUrl), VALUE, { validate: suffix === "latest" });
  const order = await deserializer.deserialize(topic, value, headers);
  assert.deepEqual(kind === "proto" ? toJson(Order, order) : JSON.parse(JSON.stringify(order)), ORDER, topic);
  assert.equal("__value_schema_id" in headers, offset === "1", topic);
}

async function main() {
  const producer = kafka.producer({ createPartitioner: Partitioners.DefaultPartitioner });
  await producer.connect();
  for (const kind of Object.keys(FORMATS)) await write(producer, kind);
  await producer.disconnect();

  const consumer = kafka.consumer({ groupId: "readers", maxWaitTimeInMs: 100, retry: { retries: 10 } });
  await consumer.connect();
  await consumer.subscribe({ topics: [/-(auto|latest)$/], fromBeginning: true });
  const records = [];
  await new Promise((resolve, reject) => {
    const eachMessage = async (record) => {
      if (records.push(record) === 12) resolve();
    };
    consumer.run({ eachMessage }).catch(reject);
  });
  await consumer.disconnect();
  for (const { topic, message } of records) await check(topic, message);
  console.log("ok");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
