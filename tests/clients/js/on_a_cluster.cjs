// on_a_cluster.cjs BOOTSTRAP (write TRANSACTIONS | read TOPIC END): the two steps of a case in on_a_cluster.rs, which describes them.

// KafkaJS enters only one aborted transaction at each record. After compaction has removed the records between the starts of several, it
// delivers aborted records. Filtering each producer's records apart avoids that, and still depends on the broker's list.
const filterPath = require.resolve("kafkajs/src/consumer/filterAbortedMessages");
const filterAborted = require(filterPath);
require.cache[filterPath].exports = ({ messages, abortedTransactions }) => {
  const producerOf = (message) => message.batchContext.producerId;
  const kept = new Set([...new Set(messages.map(producerOf))].flatMap((id) => filterAborted({
    messages: messages.filter((message) => producerOf(message) === id),
    abortedTransactions: abortedTransactions?.filter(({ producerId }) => producerId === id),
  })));
  return messages.filter((message) => kept.has(message));
};

const { Kafka, CompressionCodecs, CompressionTypes, logLevel } = require("kafkajs");
const lz4 = require("lz4-napi");
const zstd = require("@bokuweb/zstd-wasm");

const PARTITIONS = 12;
const { None, GZIP, Snappy, LZ4, ZSTD } = CompressionTypes;
const CODECS = { none: None, gzip: GZIP, snappy: Snappy, lz4: LZ4, zstd: ZSTD };
const [bootstrap, step, ...rest] = process.argv.slice(2);
// KafkaJS logs to standard output, which is for the values.
const logCreator = () => ({ log }) => console.error(JSON.stringify(log));
const kafka = new Kafka({ brokers: [bootstrap], logLevel: logLevel.ERROR, logCreator });

const plugIn = (compress, decompress) => () => ({
  compress: async (encoder) => Buffer.from(await compress(encoder.buffer)),
  decompress: async (buffer) => Buffer.from(await decompress(buffer)),
});
CompressionCodecs[Snappy] = require("kafkajs-snappy");
CompressionCodecs[LZ4] = plugIn(lz4.compressFrame, lz4.decompressFrame);
CompressionCodecs[ZSTD] = plugIn(zstd.compress, zstd.decompress);

async function write(codec, transactions) {
  // By default KafkaJS waits 300 ms after CONCURRENT_TRANSACTIONS, which would keep the transactions apart.
  const retry = { initialRetryTime: 10, retries: 12 };
  const producer = kafka.producer({ transactionalId: codec, idempotent: true, maxInFlightRequests: 1, retry });
  await producer.connect();
  for (let round = 0; round < transactions; round++) {
    const transaction = await producer.transaction();
    // One call for each partition: if one broker fails a call, KafkaJS repeats what is still in flight to the others, with new sequences.
    const send = (topic, partition) => transaction.send({
      topic,
      compression: CODECS[codec],
      messages: [{ partition, key: "key", value: `${codec} ${round} ${partition}`, headers: { padding: Buffer.alloc(300) } }],
    });
    await Promise.all(["all", "last"].flatMap((topic) => Array.from({ length: PARTITIONS }, (_, partition) => send(topic, partition))));
    await (round % 4 === 2 ? transaction.abort() : transaction.commit());
  }
  await producer.disconnect();
}

async function read(topic, end) {
  const rackId = process.env.CLIENT_RACK;
  const consumer = kafka.consumer({ groupId: `until ${end} ${rackId}`, readUncommitted: false, maxWaitTimeInMs: 100, rackId });
  await consumer.connect();
  await consumer.subscribe({ topics: [topic], fromBeginning: true });
  let ends = 0;
  await new Promise((resolve, reject) => {
    consumer.on(consumer.events.CRASH, ({ payload }) => reject(payload.error));
    const eachMessage = async ({ message }) => {
      console.log(`${message.value}`);
      if (`${message.value}` === end && ++ends === PARTITIONS) resolve();
    };
    consumer.run({ autoCommit: false, eachMessage }).catch(reject);
  });
  await consumer.disconnect();
}

async function main() {
  await zstd.init();
  await (step === "read" ? read(...rest) : Promise.all(Object.keys(CODECS).map((codec) => write(codec, Number(rest[0])))));
}

main().catch((error) => { console.error(error); process.exit(1); });
