// The settings of topics and brokers, transactions, and the width of names.
const assert = require("node:assert/strict");

const rowOf = (page, text) => page.getByRole("row").filter({ has: page.getByText(text, { exact: true }) });

exports.topicSettings = async ({ page, open, sees, inspect, api }) => {
  await api("topics", { name: "doomed" });
  await api("topics/doomed/settings", { "segment.ms": 60_000 }, "PATCH");
  await open("topics/doomed/settings");
  await sees("retention.ms");
  const rows = await page.locator("tbody td:first-child").allTextContents();
  const names = await page.locator("tbody code").allTextContents();
  assert.deepEqual(names.slice(0, 4), ["segment.ms", "retention.ms", "retention.bytes", "cleanup.policy"]);
  const ignored = names.slice(rows.findIndex((text) => text.includes("No effect")));
  assert(ignored.includes("preallocate") && rows.slice(-ignored.length).every((text) => text.includes("No effect")), ignored.join());
  await inspect("topic-settings");

  await api("topics/doomed", undefined, "DELETE");
  await open("events?kind=change");
  await sees(/deleted topic 'doomed'/i);
  await sees(/segment\.ms.*60000/);
};

exports.eraseRecords = async ({ open, sees, press, type, inspect, api }) => {
  await api("topics", { name: "people", partitions: 1 });
  await api("topics/people/records", { records: ["ann", "bob", "ann"].map((key) => ({ key, value: "v" })) });
  await open("topics/people/partitions");
  await press("Erase records");
  await type("Keys", "ann");
  await press("Preview");
  await sees("This erases 2 records");
  await inspect("erase");
  assert.equal((await api("topics/people/records?offset=start")).records.length, 3);

  await press("Erase 2 records");
  await sees("Erased 2 records from people.");
  assert.deepEqual((await api("topics/people/records?offset=start")).records.map(({ key, offset }) => [key, offset]), [["bob", 1]]);
};

exports.produceToDeletedTopic = async ({ page, open, press, type, api }) => {
  await api("topics", { name: "vanishing" });
  await open("topics/vanishing");
  await press("Produce");
  await type("Value", "late");
  await api("topics/vanishing", undefined, "DELETE");
  await press("Produce");
  await page.getByRole("dialog").getByRole("alert").getByText("no such topic").waitFor();
  assert(!(await api("topics")).topics.some(({ name }) => name === "vanishing"));
};

exports.brokerSettings = async ({ page, open, sees, press, type, toggle, inspect, api }) => {
  const valueOn = async (broker, name) => (await api(`brokers/${broker}/settings`)).settings.find((setting) => setting.name === name).value;
  async function change(name, value, scope) {
    await press(`Edit ${name}`);
    await page.getByLabel("Apply to").selectOption({ label: scope });
    await type("Value", value);
    if (!value) await page.keyboard.press("Delete");
    await press("Save");
  }
  await api("topics/orders/records", { records: [{ value: "old", timestamp: Date.now() - 36e5 }] });

  await open("brokers");
  await press("Settings");
  await sees("log.retention.ms");
  await page.getByLabel("Broker", { exact: true }).selectOption("Broker 3");
  await page.waitForResponse(/brokers\/3\/settings/);
  await change("message.max.bytes", "3 MiB", "Only broker 3");
  await page.getByRole("alert").getByText("is cluster-wide").waitFor();
  await press("Cancel");

  const tuning = "log.cleaner.backoff.ms";
  await type("Filter", "log.");
  await change(tuning, "3000", "Only broker 3");
  await rowOf(page, tuning).getByText("Set for broker 3").waitFor();
  await page.getByLabel("Broker", { exact: true }).selectOption("Broker 2");
  await rowOf(page, tuning).getByText("Set for broker 3").waitFor({ state: "detached" });
  await change(tuning, "2000", "All brokers");
  await sees("Broker 3 keeps its own value.");
  await page.getByLabel("Broker", { exact: true }).selectOption("Broker 3");
  await rowOf(page, tuning).getByText("Set for broker 3").waitFor();
  assert.deepEqual([await valueOn(1, tuning), await valueOn(3, tuning)], ["2000", "3000"]);
  await inspect("broker-settings");
  await change(tuning, "", "Only broker 3");
  await rowOf(page, tuning).getByText("Set for all brokers").waitFor();

  await change("log.retention.ms", "30", "All brokers");
  await sees("Set log.retention.ms to 30 ms for all brokers?");
  await sees(/1 record/);
  await inspect("broker-retention");
  await press("Cancel");
  assert.equal(await valueOn(1, "log.retention.ms"), "");

  await change(tuning, "plenty", "All brokers");
  await page.getByRole("alert").getByText("plenty").waitFor();
  await press("Cancel");

  await toggle("Show settings that need a restart");
  await sees("Needs a restart");
  await type("Filter", "node.");
  await rowOf(page, "node.id").getByText("3", { exact: true }).waitFor();
  assert.equal(await rowOf(page, "node.state").getByRole("button").count(), 0);
};

exports.abortTransaction = async ({ page, open, sees, press, type, inspect, api }) => {
  const id = "<b>billing</b>/1";
  await open("transactions");
  await rowOf(page, "archive").getByText("Committed").waitFor();
  await rowOf(page, id).getByRole("link", { name: "orders-0" }).waitFor();
  await inspect("transactions");

  await press(`Abort ${id}`);
  await type(`Type ${id} to confirm`, "archive\n");
  await sees("The name does not match.");
  await inspect("abort-transaction");
  assert.equal((await api("transactions")).transactions[0].state, "Ongoing");
  await type(`Type ${id} to confirm`, `${id}\n`);
  await sees(`The transaction of ${id} was aborted.`);
  await rowOf(page, id).getByText("Aborted", { exact: true }).waitFor();
};

exports.longNames = async ({ page, open, sees, inspect, api }) => {
  const { id } = await api("jobs/reports", {});
  const longest = "x".repeat(255);
  await api(`jobs/reports?id=${longest}`, {});
  await open("jobs/reports");
  await sees(longest);
  assert.equal(await page.getByRole("link", { name: id }).evaluate((link) => link.getClientRects().length), 1);
  assert(await page.getByRole("group", { name: "Jobs" }).evaluate((table) => table.scrollWidth <= table.clientWidth));
  await inspect("long-names", [["dark", 390], ["light", 1024], ["light", 1440]]);
};
