// The jobs that people do in the console.
const assert = require("node:assert/strict");
const fs = require("node:fs");
const { MARKUP } = require("./user.cjs");

const values = (page) => page.locator("td .cell code").allInnerTexts();

exports.findOrder = async ({ page, open, sees, press, type, inspect, settled }) => {
  await open("");
  await page.keyboard.press("/");
  await page.keyboard.type("ord\n");
  await sees("1,000,000");
  await sees("50 records");
  const newest = await values(page);
  await press("Older");
  await page.getByRole("link", { name: "Newer" }).waitFor();
  await settled();
  assert.deepEqual((await values(page)).filter((it) => newest.includes(it)), []);
  await press("Newer");
  await page.getByRole("button", { name: "Newer", disabled: true }).waitFor();
  assert.deepEqual((await values(page)).sort(), newest.sort());

  // A search that cannot end hides the old rows, shows its progress, and stops when it is cancelled.
  let requests = 0;
  await page.route("**/search", async (route) => {
    if (requests++ === 0) await route.fulfill({ json: { records: [], next: "0:1", first: "0:2", preceding: 0, scanned: 250_000, remaining: 750_000, unavailable: [] } });
  });
  await type("Search", "nothing\n");
  await sees("Searching: 0 results in 250,000 of 1,000,000 records");
  assert.deepEqual(await values(page), []);
  await press("Cancel");
  await sees(/^Cancelled: 0 results/);
  await page.unroute("**/search");

  page.setDefaultTimeout(200_000);
  await type("Search", "customer.id = 7\n");
  await sees(/^1 result in 1,000,000 of 1,000,000 records/);
  await page.getByRole("button", { name: /Open record .*Müller/ }).click();
  await page.getByRole("group", { name: "Value" }).getByText("9007199254740993", { exact: true }).waitFor();
  await inspect("record");
  await page.reload();
  await page.getByRole("group", { name: "Value" }).getByText('"Müller"').waitFor();
};

exports.searchWithoutSpaces = async ({ page, open, sees, type, api }) => {
  await api("topics/shop/records", { records: [{ value: { order: 4576 } }, { value: { order: 1 } }, { value: "sent order=4576" }] });
  await open("topics/shop/records");
  await type("Search", "order=4576\n");
  await sees(/^2 results in 3 of 3 records/);
  await type("Until", "1h ago\n");
  await sees(/^0 results/);

  // As in the CLI, a field's value matches case by default.
  await api("topics/shop/records", { records: [{ value: { city: "Kyoto" } }, { value: { city: "kyoto" } }] });
  await open("topics/shop/records?filter=city = kyoto");
  await sees(/^1 result in/);
  await open("topics/shop/records?filter=city = kyoto&case=ignore");
  await sees(/^2 results in/);

  await type("Search", "at > 1h ago\n");
  await page.waitForURL(/filter=at.*\d{4}-\d\d-\d\dT/);
};

exports.searchKeepsTailAndInstants = async ({ page, open, sees, type, press, api }) => {
  await api("topics/traced/records", { records: [{ value: "first", headers: { trace: "ab12" } }, { value: "second" }] });
  await open("topics/traced/records");
  await press("Live tail");
  await page.getByRole("status").getByText("Live").waitFor();
  await type("Search", "trace=ab12\n");
  await page.waitForURL(/filter=.*live=1/);
  await page.getByRole("cell").getByText("second").waitFor({ state: "detached" });
  await page.getByRole("cell").getByText("first").waitFor();

  await type("From", "2020-01-05 08:00\n");
  await sees(/^1 result in 2 of 2 records/);
  const instant = await page.evaluate(() => new Date("2020-01-05T08:00").toISOString());
  assert.ok(decodeURIComponent(page.url()).includes(`offset=@${instant}`), page.url());
};

exports.withoutAcls = async ({ page, open, sees, api }) => {
  await api("users", { name: "ann", password: "secret" });
  for (const [where, text] of [["security/acls", "ACLs are not enabled"], ["security/users", "Change password"]]) {
    await open(where);
    await sees(text);
    assert.equal(await page.getByRole("button", { name: /New ACL|Grant a topic/ }).count(), 0, where);
  }
};

exports.eventOfOnePartition = async ({ page, open, sees }) => {
  const event = { time: 0, kind: "replicas", group: null, message: "leaders moved", partitions: ["__consumer_offsets-0"], count: 1, reported_by: 1 };
  await page.route("**/v1/events*", (route) => route.fulfill({ json: { events: [event] } }));
  await open("events");
  await sees(/· 1 partition$/);
};

exports.createAndProduce = async ({ page, open, sees, press, type, toggle, inspect, api }) => {
  await open("topics");
  await press("New topic");
  await type("Name", "mail");
  await type("Partitions", "2");
  await type("Retention", "7");
  await type("Other settings", "max.message.bytes=2MiB");
  await press("Create");
  await sees("'7' is not a duration");
  await inspect("new-topic");
  await type("Retention", "3d\n");
  await sees("No records yet");
  const { settings } = await api("topics/mail/settings");
  assert.deepEqual(settings.filter((it) => it.set).map((it) => `${it.name}=${it.value}`).sort(), ["max.message.bytes=2097152", "retention.ms=259200000"]);

  await press("Produce");
  await type("Key", "ann");
  await type("Value", MARKUP);
  await type("Partition", "1");
  await type("Priority in queues", "5");
  await press("Add header");
  await type("Header name", "trace");
  await type("Header value", MARKUP);
  await inspect("produce");
  await press("Produce");
  await page.getByRole("cell").getByText(MARKUP).waitFor();
  const binary = { key: "", value: { base64: "/wBB" }, headers: [["raw", { base64: "/g==" }], ["lines", "a\r\nb"]] };
  await api("topics/mail/records", { records: [binary, { key: "gone", value: null }, { value: "" }].map((it) => ({ ...it, partition: 0 })) });
  await open("topics/mail/records?record=0:0");
  await sees("ff 00 41");
  await press("Send again");
  await type("Partition", "1\n");
  await sees("Produced to partition 1 at offset 1.");
  await page.keyboard.press("Escape");
  await page.getByRole("cell").getByText("Tombstone").waitFor();
  await page.getByRole("cell").getByText("empty").first().waitFor();
  const stored = (await api("topics/mail/records?partition=1")).records.map(({ key, value, headers }) => ({ key, value, headers }));
  assert.deepEqual(stored, [{ key: "ann", value: MARKUP, headers: [["trace", MARKUP], ["alluvium-priority", "5"]] }, binary]);
  await inspect("records");

  await type("Search", "EVEN");
  await press("Live tail");
  await page.getByRole("status").getByText("Live").waitFor();
  await api("topics/mail/records", { records: Array.from({ length: 2000 }, (_, at) => ({ partition: 0, value: `${at % 2 ? "odd" : "even"} ${at}` })) });
  await sees("2,000 new in the topic");
  assert.deepEqual((await values(page)).slice(0, 2), ["even 1998", "even 1996"]);
  await press("Export");
  await page.getByLabel("Records", { exact: true }).last().selectOption("all");
  const [download] = await Promise.all([page.waitForEvent("download"), press("Export")]);
  const lines = fs.readFileSync(await download.path(), "utf8").trim().split("\n").map((line) => JSON.parse(line).value);
  assert.deepEqual([lines.length, new Set(lines).size, lines.at(-1)], [1000, 1000, "even 0"]);

  await press("Settings");
  await press("Edit retention.ms");
  await type("Value", "1h30m\n");
  await page.getByRole("cell", { name: "90 minutes" }).waitFor();
  await press("Edit retention.ms");
  await type("Value", "30\n");
  await sees("Topic 'mail': deletes 2,005 records");
  await inspect("lower-retention");
  await page.keyboard.press("Escape");
  assert.equal((await api("topics/mail/settings")).settings.find((setting) => setting.name === "retention.ms").value, "5400000");

  await open("topics");
  await toggle("Show internal topics");
  await type("Filter", "i");
  await press("Records");
  await page.locator("tbody tr:first-child").getByText("mail").waitFor();
  await press("mail");
  await sees("Replication factor");
  await page.goBack();
  await page.getByRole("columnheader", { name: "Records" }).and(page.locator("[aria-sort=descending]")).waitFor();
  assert.deepEqual([await page.getByLabel("Filter").inputValue(), await page.getByLabel("Show internal topics").isChecked()], ["i", true]);

  await open("topics/mail/settings");
  await press("Delete topic");
  await sees("Topic 'mail': deletes 2,005 records");
  await type("Type mail to confirm", "male\n");
  await sees("The name does not match.");
  await type("Type mail to confirm", "mail\n");
  await sees("Topic mail was deleted.");
  assert(!(await api("topics")).topics.some((it) => it.name === "mail"));
};

exports.replayGroup = async ({ open, sees, press, type, inspect, api }) => {
  const committed = async () => (await api("groups/billing")).partitions[0].offset;
  await open("groups");
  await press("billing");
  await sees("40 records waiting, and no members.");
  await press("Seek");
  // The browser is in Berlin, so this is 10:00 UTC.
  await type("Seek to", "2026-02-14 11:00\n");
  await sees("This replays 50 records.");
  await inspect("seek");
  assert.equal(await committed(), 60);
  await press("Reset offsets of billing");
  await sees("90 records waiting, and no members.");
  assert.equal(await committed(), 10);
};

exports.redriveOne = async ({ page, open, sees, press, toggle, inspect, api }) => {
  const name = "<b>mail/ers</b>?";
  const queue = encodeURIComponent(name);
  await api("topics", { name: "dead", settings: { "errors.deadletterqueue.group.enable": true } });
  await api(`groups/${queue}/settings`, { "errors.deadletterqueue.topic.name": "dead" }, "PATCH");
  await api("topics/jobs/records", { records: ["first", "second", "third", "fourth"].map((value) => ({ value })) });
  const receive = async () => (await api(`queues/${queue}/receive?topic=jobs&limit=10&wait=20`, undefined, "POST")).records;
  for (const { receipt, value } of await receive()) await api(`queues/${queue}/reject`, { receipts: [receipt], reason: `${MARKUP} in ${value}` });
  await api("topics/dead/records?wait=20&offset=0:3");
  const redriven = async () => (await receive()).map((it) => it.value);

  await open("queues");
  await press(name);
  await press("Dead letters");
  await sees(`${MARKUP} in second`);
  await press("Open dead letter 0:1: second");
  await sees("__dlq.errors.delivery.count");
  await press("Redrive this record");
  await press("Redrive 1 dead letter");
  await sees("1 redriven.");
  assert.deepEqual(await redriven(), ["second"]);
  await page.getByRole("row", { name: /second/ }).getByText("Redrive attempted").waitFor();
  await inspect("dead-letters");

  await toggle("Select dead letter 0:3");
  await press("Redrive 1 selected");
  await press("Redrive 1 dead letter");
  await page.getByRole("row", { name: /fourth/ }).getByText("Redrive attempted").waitFor();
  assert.deepEqual(await redriven(), ["fourth"]);
  await press("Redrive all");
  await press("Redrive all dead letters");
  await sees("2 redriven.");
  const again = await receive();
  assert.deepEqual(again.map((it) => it.value), ["first", "third"]);

  assert.equal((await api(`queues/${queue}`)).dead_letters.pending, false);
  await api(`queues/${queue}/reject`, { receipts: [again[0].receipt], reason: "still broken" });
  await sees("still broken");
  await press("Progress");
  const total = page.locator('dt:text-is("Dead-lettered") + dd');
  await total.locator(".badge").waitFor();
  await api(`queues/${queue}/redrive`, {});
  await total.locator(".badge").waitFor({ state: "detached" });
  assert.equal(await total.innerText(), "5");
};

exports.grantTopic = async ({ page, base, open, sees, press, type, toggle, inspect }, password, token) => {
  const produce = (topic) => fetch(`${base}/v1/topics/${topic}/records`, { method: "POST", body: "hello", headers: { Authorization: `Basic ${btoa("ann:secret")}` } });
  await open("security");
  await type("User", "admin");
  await type("Password", "wrong\n");
  await sees("The broker rejected this user name or password.");
  await inspect("sign-in");
  await type("Password", `${password}\n`);
  await press("New user");
  await type("Name", "ann");
  await type("Password", "secret\n");
  await sees("User ann was created.");
  assert.equal((await produce("orders")).status, 403);
  const redrive = await fetch(`${base}/v1/queues/mailers/redrive`, { method: "POST", headers: { Authorization: `Basic ${btoa("ann:secret")}` } });
  assert.deepEqual([redrive.status, (await redrive.json()).message], [403, "a redrive needs READ on group 'mailers.redrive'"]);
  await press("Grant a topic: ann");
  await type("Topic", "orders");
  await toggle("May consume");
  await inspect("grant");
  await press("Grant");
  await sees("read topic orders, write topic orders");
  assert.deepEqual([(await produce("orders")).status, (await produce("secret")).status], [200, 403]);
  await inspect("users");
  await press("ACLs");
  await inspect("acls");

  await press("Quotas");
  await press("Set a quota");
  await type("Name", "ann");
  await type("Limit", "10 MB\n");
  await sees("10 MB/s");
  await inspect("quotas");
  await press("Check access");
  await type("User", "ann");
  await type("Resource name", "orders\n");
  await sees("allow User:ann read topic:orders");
  await inspect("check-access");

  const checked = new URL(page.url()).hash.slice(2);
  await press("Quotas");
  await press("Set a quota");
  await type("Name", "ann");
  await type("Limit", "20 MB\n");
  await sees("The quota was set.");
  await press("Sign out");
  assert.equal(await page.locator("#toast").textContent(), "");
  await press("Use a token");
  await type("Token", `${token}\n`);
  await page.getByRole("heading", { name: "Overview", level: 1 }).waitFor();
  await open(checked);
  await sees("No ACL allows you this operation on the cluster.");
  await open("security/users");
  await sees("Access denied");
  await inspect("denied");
  await open("topics");
  await press("orders");
  await page.getByRole("cell").getByText("hello").waitFor();
  await open("topics");
  await page.getByRole("link", { name: "orders" }).waitFor();
  assert.equal(await page.getByRole("link", { name: "secret" }).count(), 0);
};

exports.drainBroker = async ({ page, open, sees, press, type, inspect, api }) => {
  await open("brokers");
  await sees("4 of 4");
  await press("Maintenance: broker 4");
  await press("Start maintenance");
  await page.getByRole("row", { name: /^4 .*Maintenance/ }).getByRole("button", { name: "End maintenance: broker 4" }).waitFor();
  await page.route("**/v1/stats/cluster*", async (route) => {
    const json = await (await route.fetch()).json();
    json.brokers.find((it) => it.id === 4).alive = false;
    await route.fulfill({ json });
  });
  await sees("Down · maintenance");
  await press("End maintenance: broker 4");
  await press("Return to service");
  await sees("Broker 4 is still down.");
  await page.unrouteAll({ behavior: "wait" });
  await press("Decommission: broker 4");
  await type("Type broker 4 to confirm", "broker 4\n");
  await page.getByRole("group", { name: "Replica moves" }).getByRole("cell", { name: "broker 4" }).first().waitFor();
  await page.locator(".replicas .adding").first().waitFor();
  await inspect("moves");
  page.setDefaultTimeout(150_000);
  await sees("3 of 3");
  assert.deepEqual((await api("topics/orders")).partitions.map((it) => it.replicas.sort()), Array(8).fill([1, 2, 3]));
  await open("events");
  await sees("Broker 4 is being decommissioned");
};

exports.followJob = async ({ page, open, sees, press, type, inspect, api }) => {
  await api(`jobs/reports?id=${encodeURIComponent(MARKUP)}`, { text: MARKUP });
  const take = async () => ({ receipts: [(await api("queues/reports/receive?wait=20&lock=10m", {})).records[0].receipt] });
  await open("jobs");
  await press("reports");
  await page.getByRole("cell", { name: "Pending" }).waitFor();
  const first = await take();
  await api("queues/reports/renew", { ...first, progress: "page 3 of 7" });
  await sees("page 3 of 7");
  await inspect("jobs");
  await press(MARKUP);
  await api("queues/reports/release", { ...first, error: MARKUP, delay: 0 });
  await api("queues/reports/ack", { ...(await take()), result: "7 pages" });
  await sees("7 pages");
  assert.equal(await page.locator("pre.contents").first().innerText(), JSON.stringify({ text: MARKUP }, null, 2));
  assert.deepEqual(await page.locator("td .badge").allInnerTexts(), ["Submitted", "Running", "Pending", "Running", "Completed"]);
  await inspect("job");
  await press("Run again");
  await press("Run again");
  await sees("Job submitted.");
  await press("Cancel");
  await press("Cancel the job");
  await sees("Job cancelled.");

  await api("jobs/reports?id=later&delay=1h", {});
  await open("jobs/reports");
  await page.getByRole("row", { name: /^later Pending delayed until/ }).waitFor();
  assert.match(await page.locator('dt:text-is("Completed") + dd').innerText(), /^0/);

  await press("Schedules");
  await press("New schedule");
  await type("Name", "nightly");
  await type("Cron pattern", "61 2 * * *\n");
  await sees("is invalid");
  await type("Cron pattern", "30 2 * * *\n");
  await page.getByRole("cell", { name: "Europe/Berlin" }).waitFor();
  await inspect("schedules");
  await press("Delete nightly");
  await press("Delete");
  await sees("No schedules");
};

exports.followBinding = async ({ page, open, sees, press, inspect }) => {
  await open("exchanges");
  await page.getByRole("cell", { name: "topic", exact: true }).waitFor();
  await inspect("exchanges");
  await press("<b>shop</b>");
  await sees("order.#");
  await inspect("bindings");
  await press("billing");
  await page.waitForURL(/#\/queues\/eu.billing/);
};

exports.lockout = async ({ open, sees, press, type }, password) => {
  await open("security/quotas");
  await type("User", "admin");
  await type("Password", `${password}\n`);
  await press("Set a quota");
  await type("Limit", "10 B\n");
  await sees("The quota producer_byte_rate=10 would apply to you");
  await press("Cancel");
  await sees("Nothing was changed.");
  await press("Cancel");
  await sees("No quotas");

  await press("Users");
  await press("Change password: admin");
  await type("Password", `${password}\n`);
  await sees("You are logged in as 'admin', and could log in only with the new password.");
  await press("Continue anyway");
  await sees("The password was changed.");
};
