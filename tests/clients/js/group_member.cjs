// group_member.cjs BOOTSTRAP GROUP TOPIC [KEY=NUMBER..]: a KafkaJS consumer that prints the lines of `members.rs` until stdin ends.
const { writeSync } = require("node:fs");
const { Kafka, logLevel } = require("kafkajs");

const [bootstrap, groupId, topic, ...pairs] = process.argv.slice(2);
const settings = new Map(pairs.map((pair) => pair.split("=")).map(([key, value]) => [key, Number(value)]));
const say = (line) => writeSync(1, `${line}\n`);

// By default, KafkaJS logs to stdout.
const logCreator = () => (entry) => console.error(JSON.stringify(entry.log));
const kafka = new Kafka({ brokers: bootstrap.split(","), logLevel: logLevel.WARN, logCreator });

async function main() {
  const consumer = kafka.consumer({
    groupId,
    sessionTimeout: settings.get("session.timeout.ms"),
    heartbeatInterval: settings.get("heartbeat.interval.ms"),
    maxWaitTimeInMs: settings.get("fetch.max.wait.ms"),
  });
  consumer.on(consumer.events.GROUP_JOIN, ({ payload }) => {
    for (const partition of payload.memberAssignment[topic] ?? []) say(`assigned ${partition}`);
  });
  consumer.on(consumer.events.CRASH, ({ payload }) => {
    say(`error ${payload.error.name}`);
    if (!payload.restart) process.exit(1);
  });

  await consumer.connect();
  await consumer.subscribe({ topics: [topic], fromBeginning: true });
  await consumer.run({ eachMessage: async ({ partition, message }) => say(`record ${partition} ${message.offset}`) });
}

process.stdin.on("end", () => process.exit(0)).resume();
main().catch((error) => { console.error(error); process.exit(1); });
