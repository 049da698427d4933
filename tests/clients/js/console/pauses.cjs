// Pauses, and seeks of a group whose member keeps running.
const assert = require("node:assert/strict");

const VIEWS = [["dark", 390], ["light", 1440]];
const GROUP = "<b>billing</b>";
const AT = `groups/${encodeURIComponent(GROUP)}`;

const rowOf = (page, table, text) => page.getByRole("group", { name: table, exact: true }).getByRole("row").filter({ hasText: text });
const select = (page, label, value) => page.getByRole("dialog").getByLabel(label, { exact: true }).selectOption(value);
const produce = (api, topic, partition, length) => api(`topics/${topic}/records`, { records: Array.from({ length }, () => ({ partition, value: "x" })) });
const offsetsOf = async (api) => Object.fromEntries((await api(AT)).partitions.map(({ topic, partition, offset }) => [`${topic}-${partition}`, offset]));

async function eventually(find, expected) {
  const deadline = Date.now() + 60_000;
  while (JSON.stringify(await find()) !== JSON.stringify(expected) && Date.now() < deadline) await new Promise((resolve) => setTimeout(resolve, 100));
  assert.deepEqual(await find(), expected);
}

/** Runs `scenario` once a KafkaJS member has read ten records from each of orders-0, orders-1 and refunds-0. */
async function withMember({ api }, kafkajs, bootstrap, scenario) {
  const { Kafka, logLevel } = require(`${kafkajs}/node_modules/kafkajs`);
  await api("topics", { name: "orders", partitions: 2 });
  for (const [topic, partition] of [["orders", 0], ["orders", 1], ["refunds", 0]]) await produce(api, topic, partition, 10);

  const kafka = new Kafka({ clientId: "till", brokers: [bootstrap], logLevel: logLevel.NOTHING });
  const consumer = kafka.consumer({ groupId: GROUP, heartbeatInterval: 200, maxWaitTimeInMs: 100, sessionTimeout: 200_000, rebalanceTimeout: 200_000 });
  const member = { read: [], isStuck: false };
  async function eachMessage({ topic, partition, message }) {
    member.read.push(`${topic}-${partition}@${message.offset}`);
    while (member.isStuck) await new Promise((resolve) => setTimeout(resolve, 50));
  }
  await consumer.subscribe({ topics: ["orders", "refunds"], fromBeginning: true });
  await consumer.run({ eachMessage });
  try {
    await eventually(() => offsetsOf(api), { "orders-0": 10, "orders-1": 10, "refunds-0": 10 });
    member.read = [];
    await scenario(member);
  } finally {
    member.isStuck = false;
    await consumer.disconnect();
  }
}

exports.pauseGroup = (user, kafkajs, bootstrap) => withMember(user, kafkajs, bootstrap, async (member) => {
  const { page, open, sees, press, type, inspect, api } = user;
  const released = () => eventually(async () => (await api(`${AT}/pause`)).released, true);
  await open(AT);
  await sees("Caught up.");
  assert.equal(await page.getByRole("button", { name: "Resume" }).count(), 0);

  await press("Pause");
  await type("Partitions", "1\n");
  await sees("Choose the topic of these partitions.");
  await select(page, "Topic", "orders");
  await type("Duration", "30\n");
  await sees("'30' is not a duration");
  await type("Duration", "30m");
  await inspect("pause-dialog", VIEWS);
  await press("Pause");
  await sees(/^Paused in orders-1 until [\d:]+ \(30 minutes from now\)\./);
  await released();
  for (const partition of [0, 1]) await produce(api, "orders", partition, 3);
  await eventually(() => member.read, ["orders-0@10", "orders-0@11", "orders-0@12"]);
  await sees("3 records waiting there.");
  await rowOf(page, "Partitions", "orders-1").getByText("Paused").waitFor();
  await inspect("partly-paused", VIEWS);

  await open("topics/orders/consumers");
  await rowOf(page, "Groups", GROUP).getByText("Partly paused").waitFor();
  await open("topics/refunds/consumers");
  await rowOf(page, "Groups", GROUP).getByText("Stable").waitFor();

  await open(AT);
  await press("Pause");
  await page.getByLabel("Duration").waitFor();
  await press("Pause");
  await sees("Paused until it is resumed.");
  await released();
  assert.equal(await page.getByText("stuck").count(), 0);
  await open("groups");
  await rowOf(page, "Groups", GROUP).getByText("Paused", { exact: true }).waitFor();
  await open("overview");
  await rowOf(page, "Slowest groups", GROUP).getByText("Paused", { exact: true }).waitFor();
  await sees(`in ${GROUP} (paused)`);
  await inspect("paused-overview", VIEWS);

  // One bad record is skipped, and the group stays paused.
  await press(GROUP);
  await press("Seek");
  await select(page, "Target", "distance");
  await select(page, "Topic", "orders");
  await type("Partition", "1");
  await type("Distance", "1\n");
  await sees("Give the distance with its sign");
  await type("Distance", "+1\n");
  await sees("This skips 1 record.");
  await sees("The next record of orders-1 has offset 10");
  await press(`Reset offsets of ${GROUP}`);
  await sees("were reset. It stays paused.");

  member.read = [];
  await press("Resume");
  await select(page, "Topic", "");
  await press("Resume");
  await eventually(() => member.read, ["orders-1@11", "orders-1@12"]);
  await sees("Caught up.");
});

exports.seekLive = (user, kafkajs, bootstrap) => withMember(user, kafkajs, bootstrap, async (member) => {
  const { page, open, sees, press, type, inspect, api } = user;
  const confirm = () => press(`Reset offsets of ${GROUP}`);
  await open(AT);
  await press("Seek");
  await type("Seek to", "9\n");
  await sees("This replays 3 records.");
  await sees("it is paused in these partitions for a few seconds");
  await inspect("seek-live", VIEWS);
  await confirm();
  await sees(`The offsets of ${GROUP} were reset.`);
  await eventually(() => member.read.toSorted(), ["orders-0@9", "orders-1@9", "refunds-0@9"]);
  await eventually(() => offsetsOf(api), { "orders-0": 10, "orders-1": 10, "refunds-0": 10 });

  // A member that is stuck on a record holds up the seek, which can be cancelled.
  Object.assign(member, { read: [], isStuck: true });
  await produce(api, "refunds", 0, 1);
  await eventually(() => member.read, ["refunds-0@10"]);
  await open(AT);
  await press("Seek");
  await select(page, "Target", "distance");
  await select(page, "Topic", "refunds");
  await type("Distance", "-2\n");
  await rowOf(page, "Preview", "refunds-0").getByText("8", { exact: true }).waitFor();
  await confirm();
  await page.getByRole("dialog").getByText("Waiting for till on 127.0.0.1").waitFor();
  await page.screenshot({ path: `${process.argv[4]}/seek-waiting.png` });
  await press("Cancel the seek");
  await sees("The seek was cancelled, and nothing was moved.");
  assert.deepEqual([(await offsetsOf(api))["refunds-0"], (await api(AT)).pauses], [10, []]);

  // The distance counts from the member's last commit, and not from the preview.
  await confirm();
  await page.getByRole("dialog").getByText("Waiting for till").waitFor();
  assert.equal(await page.getByText("were reset").count(), 0);
  Object.assign(member, { read: [], isStuck: false });
  await sees("were reset.");
  await eventually(() => member.read, ["refunds-0@9", "refunds-0@10"]);

  // A failure is reported even after the dialog was closed.
  let answer;
  await page.route("**/seek", (route) => (answer = () => route.abort()));
  await press("Seek");
  await type("Seek to", "start\n");
  await confirm();
  await eventually(() => Boolean(answer), true);
  await page.keyboard.press("Escape");
  await answer();
  await page.locator("#toast").getByText("may or may not have been made").waitFor();
});

exports.seekBack = (user, kafkajs, bootstrap) => withMember(user, kafkajs, bootstrap, async (member) => {
  const { page, open, sees, press, type, inspect, api } = user;
  const recorded = () => api(`${AT}/history?at=${Date.now()}`).then(({ offsets }) => offsets.map(({ offset }) => offset), () => null);
  await eventually(recorded, [10, 10, 10]);
  const beforeDeployment = new Date().toISOString();
  await produce(api, "orders", 0, 2);
  await produce(api, "refunds", 0, 1);
  await eventually(() => offsetsOf(api), { "orders-0": 12, "orders-1": 10, "refunds-0": 11 });

  await open(AT);
  await press("Seek");
  await select(page, "Target", "undo");
  await press("Preview");
  await sees("No seek has moved group");
  await select(page, "Target", "committed");
  await type("Time", "2 days ago\n");
  await page.getByRole("alert").getByText("offset history").waitFor();
  await type("Time", `${beforeDeployment}\n`);
  await sees("This replays 3 records.");
  await inspect("seek-committed", VIEWS);
  member.read = [];
  await press(`Reset offsets of ${GROUP}`);
  await eventually(() => member.read.toSorted(), ["orders-0@10", "orders-0@11", "refunds-0@10"]);
  await eventually(() => offsetsOf(api), { "orders-0": 12, "orders-1": 10, "refunds-0": 11 });

  await api(`${AT}/pause`, {});
  await api(`${AT}/seek`, { topic: "orders", to: "start" });
  await open(AT);
  await press("Seek");
  await select(page, "Target", "undo");
  await press("Preview");
  await sees("This skips 22 records.");
  await press(`Reset offsets of ${GROUP}`);
  await sees("It stays paused.");
  assert.deepEqual(await offsetsOf(api), { "orders-0": 12, "orders-1": 10, "refunds-0": 11 });

  const setting = "offsets.new.partitions.from.start";
  await open("groups");
  await sees(GROUP);
  await open("topics/orders/partitions");
  await press("Add partitions");
  await type("Total number of partitions", "2");
  await user.toggle(GROUP);
  await press("Add partitions");
  await page.getByRole("dialog").getByRole("alert").getByText(/partitions/).waitFor();
  assert.equal((await api(`groups/${encodeURIComponent(GROUP)}/settings`)).settings.find(({ name }) => name === setting).value, "false");
  await type("Total number of partitions", "3");
  await inspect("add-partitions", VIEWS);
  await press("Add partitions");
  await sees("Topic orders has 3 partitions.");
  await open(`${AT}/settings`);
  await rowOf(page, "Settings", setting).getByText("true", { exact: true }).waitFor();
});

exports.pauseQueue = async ({ page, open, sees, press, inspect, api }) => {
  const { id } = await api("jobs/reports", {});
  const receive = async (wait) => (await api(`queues/reports/receive?wait=${wait}`, undefined, "POST")).records.length;
  await api("groups/reports/settings", { "share.record.ttl.ms": 3_600_000 }, "PATCH");
  const [warning] = (await api("queues/reports")).pause_warnings;
  await open("jobs/reports");
  await press("Pause");
  await sees(warning);
  await press("Pause");
  await sees("Paused until it is resumed.");
  await inspect("paused-jobs", VIEWS);
  assert.equal(await receive(1), 0);

  for (const [where, table] of [["jobs", "Job queues"], ["queues", "Queues"], ["overview", "Queues"]]) {
    await open(where);
    await rowOf(page, table, "reports").getByText("Paused", { exact: true }).waitFor();
  }
  for (const where of [`jobs/reports?job=${id}`, "queues/reports"]) {
    await open(where);
    await sees("Paused until it is resumed.");
  }
  // The first worker has added a dead-letter topic.
  await sees(warning.replace("dropped", "dead-lettered"));
  await inspect("paused-queue", VIEWS);

  await press("Resume");
  await page.getByRole("dialog").getByText("Paused until").waitFor();
  await press("Resume");
  await sees("is paused any more.");
  assert.equal(await receive(20), 1);
};

exports.amqpNames = async ({ page, open, sees, press, type, api }) => {
  const shown = "<b>mail:send (/prod)";
  const { topic } = await api("amqp/queues", { name: "<b>mail:send", vhost: "/prod" });
  await api(`groups/${topic}/pause`, {});
  await eventually(async () => (await api("stats/groups?filter=mail:send")).total, 1);

  await open("overview");
  await sees(`Paused, wholly or in part: ${shown}`);
  await open("queues");
  await rowOf(page, "Queues", shown).getByRole("link", { name: shown }).click();
  await page.getByRole("heading", { name: shown, exact: true }).waitFor();

  await press("Purge");
  await type("Type <b>mail:send to confirm", "<b>mail:send\n");
  await sees(`0 records purged from ${shown}.`);
};
