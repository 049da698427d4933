// What the pages show: at first sight, while brokers die, and on a healthy, a degraded and an empty cluster.
const assert = require("node:assert/strict");

const row = (page, table, text) => page.getByRole("group", { name: table }).getByRole("row").filter({ hasText: text });
const map = (page, broker, text) => page.getByRole("img", { name: RegExp(`^Broker ${broker} ${text}`) });

exports.firstLook = async ({ page, open, sees, press }) => {
  await open("");
  await page.getByRole("img", { name: /^Records per second. in: now [1-9]/ }).waitFor();
  await sees(/\d in analytics/);
  for (const broker of [1, 2, 3]) await map(page, broker, "leads \\d+ of its 1\\d replicas").waitFor();
  await row(page, "Slowest groups", "analytics").getByText("Falling behind").waitFor();
  await press("analytics");
  await sees(/^Falling behind by [\d.]+ records per second/);
  await sees("It has 1 member for 6 partitions");
  await row(page, "Members", "analytics-1").getByText("orders 0, 1, 2, 3, 4, 5").waitFor();
  await row(page, "Rebalances", "joined").first().waitFor();
};

/** The demo kills broker 1, which served the page, then broker 2, and so on. */
exports.chaos = async ({ page, open, sees, press }) => {
  // If the browser starts slowly, broker 1 is killed before the page has loaded.
  page.setDefaultTimeout(15_000);
  for (let tries = 0; ; tries++) {
    try {
      await open("");
      break;
    } catch (error) {
      if (tries === 20) throw error;
      await page.waitForTimeout(1000);
    }
  }
  page.setDefaultTimeout(100_000);
  await sees(/^Broker 1 (has been|is) down/);
  await map(page, 1, "leads 0 of").waitFor();
  await page.screenshot({ path: `${process.argv[4]}/chaos.png` });
  await sees(/Connected to broker [23]/);
  await sees("Broker 1 stopped responding");
  await sees(/^Broker 2 (has been|is) down/);
  await map(page, 2, "leads 0 of").waitFor();
  await press("orders");
  await sees("50 records");
  await press("Produce");
  await page.getByLabel("Value", { exact: true }).fill("still here");
  await press("Produce");
  await sees(/^Produced to partition/);
};

/** The test adds two brokers once the topic exists. */
exports.laterBrokers = async ({ page, base, open, sees, press, api }) => {
  const own = `${base}/**`;
  await open("brokers");
  await api("topics", { name: "loaded" });
  await sees("3 of 3");
  while ((await api("stats/cluster")).brokers.some(({ url }) => !url)) await page.waitForTimeout(200);
  for (let polls = 0; polls < 2; polls++) await page.waitForResponse(/stats\/cluster/);
  // The policy of this page allows neither of them.
  await page.route(own, (route) => route.abort());
  await sees(/No broker/);
  await page.unroute(own);
  await sees(/Connected to broker 1/);
  await Promise.all([page.waitForEvent("load"), press("Overview")]);
  await sees(/Connected to broker 1/);
  await page.route(own, (route) => route.abort());
  await sees(/Connected to broker [23]/);
};

const LISTS = ["overview", "topics", "schemas", "groups", "queues", "jobs", "exchanges", "mirrors", "clients", "transactions", "brokers", "brokers/survival", "brokers/capacity", "brokers/top", "brokers/settings", "security/users", "security/acls", "security/quotas", "security/check-access", "events"];
const ITEMS = [
  "topics/orders/records", "topics/orders/traffic", "topics/orders/partitions", "topics/orders/consumers", "topics/orders/settings",
  "groups/analytics/progress", "groups/analytics/settings",
];
const TOURS = {
  empty: {
    pages: [...LISTS, "topics/missing", "schemas/missing", "queues/missing"],
    texts: { overview: "No topics yet", topics: "alluvium produce", schemas: "alluvium schema register", "schemas/missing": "Not found", groups: "--group NAME", queues: "--share-group NAME", jobs: "alluvium job submit", exchanges: "amqp.listen", mirrors: "alluvium mirror create", transactions: "--tx=NAME", "topics/missing": "Not found", "queues/missing": "Not found" },
  },
  healthy: {
    pages: [...LISTS, ...ITEMS, "topics/orders/records?live=1", "topics/orders/records?record=0:0", "queues/mailers/progress", "queues/mailers/dead-letters", "queues/mailers/declarations", "queues/mailers/settings"],
    texts: { brokers: "3 of 3", "topics/orders/settings": "7 days" },
  },
  degraded: {
    pages: [...LISTS, ...ITEMS, "topics/emails/records"],
    texts: { overview: /^Broker 3 has been down for/, brokers: "Affected topics", "topics/orders/partitions": "3 out of sync", "topics/emails/records": /could not be read/ },
  },
};

exports.tour = async ({ page, open, sees, inspect }, state) => {
  const { pages, texts } = TOURS[state];
  for (const where of pages) {
    await open(where);
    if (texts[where]) await sees(texts[where]);
    const views = [["dark", 360], ["light", where === "brokers" ? 2560 : 1440], ...(process.env.ALLUVIUM_ALL_VIEWS ? [["dark", 1440]] : [])];
    await inspect(`${state}-${where.replace(/\W/g, "-")}`, views);
    if (!where.includes("missing")) assert.equal(await page.locator(".card[role=alert]").count(), 0, where);
  }
  // Data that is no longer refreshed must not look current.
  await open("overview");
  await sees("Recent events");
  await page.route("**/v1/**", (route) => route.abort());
  await sees(/^Not updated since/);
  await sees("Disconnected");
  await inspect(`${state}-disconnected`);
};

/** The only broker that is left is cut off, but it still responds. */
exports.lastBroker = async ({ page, open, sees, inspect }) => {
  await open("overview");
  await sees("unreachable from this broker");
  await sees("Recent events");
  for (let refreshes = 0; refreshes < 4; refreshes++) {
    await page.waitForResponse((it) => it.url().includes("/v1/history") && it.ok());
    assert.equal(await page.getByText("No broker responds").count(), 0);
  }
  await inspect("last-broker");
};

exports.bucket = async ({ page, open, sees, press, type, inspect, api }, directory) => {
  await open("topics");
  await sees(/^[1-9].* in the bucket$/);
  await open("brokers");
  await sees("Uploading");
  await inspect("bucket-healthy");

  for (const value of ["older", "newer"]) {
    await api("topics/twice/records", { records: [{ value }] });
    await api("topics/twice", undefined, "DELETE");
  }
  await open("topics");
  await press("Undelete");
  assert.match(await page.getByLabel("Deleted topic").locator("option:checked").textContent(), /^twice, deleted .+, [1-9][\d.]*\sk?B, until /);
  await press("Undelete");
  await page.getByRole("cell").getByText("newer").waitFor();
  await open("brokers");

  await api("tier/pause", {});
  await sees(/^Paused$/);
  await sees("Uploads are paused until");
  for (let task = {}; !task.done; ) task = await api("tier/resume", { id: task.id });
  await sees("Uploading");
  require("node:fs").renameSync(directory, `${directory}.away`);
  await api("topics/events/records", { records: [{ value: "late" }] });
  await sees(/^Failing$/);
  await sees("tiered storage fails");
  await inspect("bucket-failing");
  await open("topics/events");
  await sees("Local size");
  await sees(/^Failing$/);
  await inspect("bucket-topic");

  await open("topics/events/settings");
  await press("Delete topic");
  await sees("The deletion is refused");
  assert.equal(await page.getByRole("dialog").getByRole("button", { name: "Delete topic" }).count(), 0);
  await open("topics/events/partitions");
  await press("Trim");
  for (const time of ["8:00", "08:00"]) {
    await type("Delete records before", `2020-01-05 ${time}\n`);
    await sees("No record is before 2020-01-05 08:00:00 Europe/Berlin (UTC+01:00).");
  }
  await type("Delete records before", "end\n");
  await sees("The deletion is refused");
  assert.equal(await page.getByRole("button", { name: /^Delete \d/ }).count(), 0);
};
