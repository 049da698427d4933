// Queues of every kind, AMQP messages, and clients.
const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const { setTimeout: sleep } = require("node:timers/promises");
const { MARKUP } = require("./user.cjs");

const KINDS = { share: "Share group", named: "Named", jobs: "Jobs", amqp: "AMQP", sqs: "SQS" };
const SOURCES = { default: "Default", queue: "Changed", amqp: "AMQP declaration", sqs: "SQS declaration" };

const rows = (page, name) => page.getByRole("group", { name, exact: true }).locator("tbody tr");
const row = (page, name, hasText) => rows(page, name).filter({ hasText });
const status = async (base, path) => (await fetch(`${base}/v1/${path}`)).status;
const countsOf = ({ counts }) => [counts.ready, counts.in_flight, counts.delayed, counts.dead_lettered];

async function cells(page, name) {
  await rows(page, name).first().waitFor();
  return rows(page, name).evaluateAll((all) => all.map((it) => [...it.cells].map((cell) => cell.innerText)));
}

async function becomes(read, expected) {
  for (let left = 150; left > 0 && JSON.stringify(await read()) !== JSON.stringify(expected); left--) await sleep(200);
  assert.deepEqual(await read(), expected);
}

/** Checks that the console, the HTTP API and the CLI show these counts, and the same settings and dead-letter target. */
async function agree({ page, open, press, sees, api }, [program, brokers], name, counts) {
  await becomes(() => api(`queues/${name}`).then(countsOf), counts);
  const queue = await api(`queues/${name}`);
  const [{ queue: printed }] = JSON.parse(execFileSync(program, ["queue", "describe", name, "-O", "json", "-B", brokers])).data;
  const compared = (it) => [it.kind, countsOf(it), it.settings, it.dead_letters];
  assert.deepEqual(compared(printed), compared(queue));

  await open(`queues/${name}`);
  const figures = ["Kind", "Ready", "In flight", "Delayed", "Dead-lettered"].map((it) => page.locator(`dt:text-is("${it}") + dd`).innerText());
  assert.deepEqual(await Promise.all(figures), [KINDS[queue.kind], ...counts.map(String)]);

  await press("Dead letters");
  const { topic, exchange, queues } = queue.dead_letters;
  await sees(exchange ? `go to the exchange ${exchange} with` : topic ? `Stored in ${topic}` : "This queue has no dead-letter");
  if (exchange) assert.deepEqual((await cells(page, "Dead-letter queues")).map(([it]) => it), queues);

  await press("Settings");
  await rows(page, "Settings").first().waitFor();
  const shown = await rows(page, "Settings").evaluateAll((all) =>
    all.map(({ cells: [name, value, source] }) => [name.firstChild.textContent, value.querySelector("span, strong").title, source.firstChild.textContent]));
  const settings = queue.settings.filter((it) => !/^(consumer|offsets)\./.test(it.name));
  assert(settings.length > 0);
  assert.deepEqual(settings.map((it) => shown.find(([name]) => name === it.name)), settings.map((it) => [it.name, it.value, SOURCES[it.source]]));
}

/** Purges and deletes a queue in which two records wait. */
async function purgeAndDelete({ base, open, press, type, sees, inspect, api }, name) {
  await open(`queues/${name}`);
  await press("Purge");
  await sees("currently 2 records");
  await sees(`Group '${name}': skips 2 records`);
  await type(`Type ${name} to confirm`, `${name}\n`);
  await sees(`2 records purged from ${name}.`);
  await becomes(async () => (await api(`queues/${name}`)).counts.ready, 0);
  const { kind, owned_topics: topics } = await api(`queues/${name}`);
  assert.equal(topics.includes(name), kind !== "share");
  await press("Settings");
  await press("Delete queue");
  await sees(topics.length ? `${topics.join(" and ")}, with all records` : "No topic is deleted");
  await sees("cannot be restored.");
  if (kind === "named") await inspect("delete-queue");
  await type(`Type ${name} to confirm`, `${name}\n`);
  await sees(`The queue ${name} was deleted`);
  for (const path of [`queues/${name}`, ...topics.map((it) => `topics/${it}`)]) await becomes(() => status(base, path), 404);
}

exports.manageQueues = async (user, ...cli) => {
  const { page, base, open, press, type, sees, inspect, api } = user;
  const records = ["a", "b"].map((key) => ({ key, value: key }));
  for (const kind of ["named", "jobs", "amqp", "sqs"]) {
    const name = `${kind}-queue`;
    await open("queues");
    await press("Create queue");
    await type("Name", name);
    await page.getByLabel("Kind", { exact: true }).selectOption(kind);
    if (kind === "named") await inspect("create-queue");
    await type("Attempts", "3");
    await type("Time to live", "2h\n");
    await sees(`The queue ${name} was created.`);
    await api(`topics/${name}/records`, { records });
    await agree(user, cli, name, [2, 0, 0, 0]);
    await row(page, "Settings", /^share.record.ttl.ms/).getByText("2 hours").waitFor();
    await row(page, "Settings", /^share.delivery.count.limit/).getByText("3", { exact: true }).waitFor();
    await open("queues");
    await row(page, "Queues", "No workers").getByText(KINDS[kind], { exact: true }).waitFor();
    await press("Create queue");
    await type("Name", `${name}\n`);
    await sees("exists already");
    await open(`topics/${name}`);
    await sees(", if finished");
    await purgeAndDelete(user, name);
  }

  await api("topics", { name: "events", partitions: 1 });
  await api("topics/events/records", { records: [{ value: "first" }] });
  const [{ receipt }] = (await api("queues/readers/receive?topic=events&wait=20", undefined, "POST")).records;
  await api("queues/readers/ack", { receipts: [receipt] });
  await api("topics/events/records", { records });
  await agree(user, cli, "readers", [2, 0, 0, 0]);
  await purgeAndDelete(user, "readers");
  assert.equal(await status(base, "topics/events"), 200);
  await open("topics");
  await row(page, "Topics", "events").getByText("7 days", { exact: true }).waitFor();
};

exports.amqpQueue = async (user, ...cli) => {
  const { page, open, press, type, sees, inspect, api } = user;
  await agree(user, cli, "shipping", [2, 1, 0, 1]);
  const ttl = row(page, "Settings", /^share.record.ttl.ms/);
  await press("Edit share.record.ttl.ms");
  await type("Value", "unlimited\n");
  await ttl.getByText("declared as 1 hour").waitFor();
  assert.equal(await ttl.getByTitle("0", { exact: true }).innerText(), "unlimited");
  await inspect("queue-settings");
  await press("Edit share.record.ttl.ms");
  await type("Value", " \n");
  await ttl.getByText("AMQP declaration", { exact: true }).waitFor();

  await press("Declarations");
  await row(page, "AMQP declaration", "x-colour").getByText("No effect").waitFor();
  assert.doesNotMatch(await row(page, "AMQP declaration", "x-message-ttl").innerText(), /No effect/);
  await row(page, "Bindings", "amq.topic").getByText("order.#").waitFor();
  await inspect("queue-declarations");
  await open("queues");
  assert.doesNotMatch(await row(page, "Queues", /^shippingAMQP/).innerText(), /No workers/);
  await inspect("queues");

  const { dropped } = await api("queues/lossy");
  assert.deepEqual(Object.values(dropped).filter(Boolean), [1]);
  await page.route("**/v1/queues/lossy", async (route) => route.fulfill({ json: { ...(await api("queues/lossy")), warnings: [MARKUP] } }));
  await open("queues/lossy");
  await sees(MARKUP);
  await row(page, "Consumers", "AMQP").waitFor();
  assert.deepEqual((await cells(page, "Dropped")).map(([, records]) => records), ["1"]);
  await inspect("queue");

  await open("queues/shipping/dead-letters");
  await inspect("dead-letter-exchange");
  await press("Redrive from failed");
  await press("Redrive all dead letters");
  await sees("1 redriven.");
  await becomes(() => Promise.all(["shipping", "failed", "audit"].map(async (it) => (await api(`queues/${it}`)).counts.ready)), [3, 0, 1]);
  await press("Browse audit");
  await sees("poison");
};

exports.amqpRecord = async ({ page, open, inspect, api }) => {
  await open("topics/audit/records?record=0:0");
  assert.deepEqual(Object.fromEntries(await cells(page, "AMQP properties")), {
    exchange: "<b>morgue</b>", "content-type": "text/plain", "delivery-mode": "2 (persistent)", priority: "3", timestamp: "2026-02-14 01:00:00", "app-id": "<b>till</b>",
  });
  assert.deepEqual((await cells(page, "Headers")).filter(([name]) => !/^(x|alluvium)-/.test(name)), [
    ["large", "-9007199254740993", "int64"], ["small", "200", "uint8"], ["urgent", "true", "boolean"], ["ratio", "0.1", "float"], ["weight", "2.5", "double"],
    ["price", "0.05", "decimal"], ["raw", "ff 00", "bytes"], ["nested", '{tags: ["<b>", null]}', "table"],
  ]);
  assert.match((await cells(page, "Dead-letter history (x-death)")).join(), /^shipping,rejected,1,\d{4}-.*routing-keys: \["shipping"\]/s);
  await inspect("amqp-record");

  // Empty, of another version, with an unknown flag, with a byte too many, with a table beyond the end, and with an unknown type.
  const malformed = ["", "01000000", "00000001", "00000000ff", "00002000ffffffff", "000020000000000301613f"];
  await api("topics/odd/records", { records: malformed.map((it) => ({ partition: 0, value: "x", headers: [["amqp", { base64: Buffer.from(it, "hex").toString("base64") }]] })) });
  for (const offset of malformed.keys()) {
    await open(`topics/odd/records?record=0:${offset}`);
    assert.deepEqual((await cells(page, "Headers")).map(([name]) => name), ["amqp"]);
  }
};

exports.closeClient = async ({ page, open, press, type, sees, inspect, api }) => {
  const [{ address }] = (await api("clients?protocol=amqp")).clients;
  await open("clients");
  await row(page, "Clients", address).getByRole("link", { name: "shipping" }).waitFor();
  await inspect("clients");
  await page.getByLabel("Protocol").selectOption("mqtt");
  await sees("No clients");
  await page.getByLabel("Protocol").selectOption("amqp");
  await type("Filter", "nobody");
  await sees("No matches");
  await type("Filter", "shipping");
  await press(`Close ${address}`);
  await press("Close connection");
  await sees("The connection was closed.");
  await sees("No matches");
  await page.route("**/v1/clients?*", (route) => route.fulfill({ json: { clients: [], silent_nodes: [2, 3], truncated: true } }));
  await Promise.all(["The clients of brokers 2 and 3 are missing", "too many connections"].map(sees));
};

exports.submitJob = async ({ open, press, type, sees, inspect, api }) => {
  const payload = `{"id": 9007199254740993}\n${MARKUP}`;
  await open("jobs");
  await press("Submit job");
  await type("Queue", "prints");
  await type("Payload", payload);
  await type("Job ID", "first");
  await inspect("submit-job");
  await type("Priority", "7\n");
  await sees("Job submitted.");
  await open("jobs/prints");
  await press("Submit job");
  await type("Job ID", "first\n");
  await sees("nothing was submitted");
  const job = await api("jobs/prints/first");
  assert.deepEqual([job.payload, Object.fromEntries(job.headers)["alluvium-priority"]], [payload, "7"]);
};

exports.takeOverRoute = async ({ open, press, type, sees, inspect }, password) => {
  await open("queues/tasks");
  await type("User", "admin");
  await type("Password", `${password}\n`);
  await sees("the user 'ann' was deleted");
  await inspect("suspended-route");
  await press("Take over");
  await press("Take over routes");
  await sees("1 route taken over.");
};
