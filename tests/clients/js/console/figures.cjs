// The console's figures are those of the CLI. The browser is in Berlin, and the CLI is given times in UTC.
const assert = require("node:assert/strict");
const { execFileSync } = require("node:child_process");
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { isDeepStrictEqual } = require("node:util");

const LOCAL_TIME = "2026-02-14 11:00";
const INSTANT = "@2026-02-14T10:00:00.000Z";

/** The text of these columns in each row of a table. */
const cells = (page, table, titles) =>
  page.getByRole("group", { name: table, exact: true }).locator("tbody tr").evaluateAll(
    (rows, titles) => rows.map((row) => titles.map((title) => row.querySelector(`[data-label="${title}"]`)?.textContent.trim() ?? null)), titles);

/** These figures of the page's summary. */
const figures = (page, names) =>
  page.locator(".figures > div").evaluateAll(
    (all, names) => names.map((name) => all.find((it) => it.firstChild.textContent === name)?.lastChild.textContent ?? null), names);

async function becomes(read, expected) {
  for (let left = 150; left > 0 && !isDeepStrictEqual(await read(), expected); left--) await sleep(200);
  assert.deepEqual(await read(), expected);
}

/** Compares a group's page and its row in the list with `group lag`, which must give `expected` for each partition. */
async function compareLag({ page, open }, cli, group, expected) {
  const partitions = cli("group", "lag", group);
  assert.deepEqual(partitions.map(({ lag, lost }) => ({ lag, lost })), expected, group);
  const total = cli("group", "lag").find((row) => row.group === group);
  const totalLag = total.lag === null ? `≥ ${total.known_lag}` : String(total.lag);
  const lostCell = (row) => (total.lost ? `${row.lost_upper_bound ? "≤ " : ""}${row.lost}` : null);

  await open(`groups/${group}`);
  await becomes(() => figures(page, ["Lag", "Lost"]), [totalLag, lostCell(total)]);
  await becomes(() => cells(page, "Partitions", ["Partition", "Committed offset", "Lag", "Lost"]),
    partitions.map((row) => [`${row.topic}-${row.partition}`, String(row.committed ?? "–"), String(row.lag ?? "Not committed"), lostCell(row)]));

  await open("groups");
  await becomes(async () => (await cells(page, "Groups", ["Group", "Lag"])).find(([name]) => name === group), [group, totalLag]);
}

async function compareSearch({ page, open, type }, cli) {
  const found = cli("search", "invoices", "--text", "overdue", "-o", INSTANT).map(({ offset }) => offset);
  assert.deepEqual(found, [10, 12, 14, 16, 18, 20, 22]);
  const expected = found.map((offset) => [String(offset)]);

  await open("topics/invoices/records");
  await type("Search", "overdue");
  await type("From", `${LOCAL_TIME}\n`);
  await becomes(() => cells(page, "Records", ["Offset"]), expected);
  assert.ok(decodeURIComponent(page.url()).includes(`offset=${INSTANT}`), page.url());

  const tokyo = await page.context().browser().newPage({ timezoneId: "Asia/Tokyo" });
  await tokyo.goto(page.url());
  await becomes(() => cells(tokyo, "Records", ["Offset"]), expected);
  const firstTime = async (where) => (await cells(where, "Records", ["Time"]))[0][0];
  assert.match(await firstTime(page), /11:00:00/);
  assert.match(await firstTime(tokyo), /19:00:00/);
  await tokyo.close();
}

async function compareSeveralTopics({ page, open, press, type, sees, api }, cli) {
  // The topics take turns, two records to one, and fill more than a page.
  const start = Date.now() - 60_000;
  const records = Array.from({ length: 60 }, (_, at) => ({ timestamp: start + at, value: `refund ${at}`, partition: 0 }));
  for (const name of ["refunds.eu", "refunds.us"]) await api("topics", { name, partitions: 1 });
  await api("topics/refunds.eu/records", { records: records.filter((_, at) => at % 3) });
  await api("topics/refunds.us/records", { records: records.filter((_, at) => at % 3 === 0) });
  const place = ({ topic, offset }) => [topic, String(offset)];
  const expected = cli("search", "invoices", "refunds.*", "--text", "refund", "--reverse").map(place);
  assert.equal(expected.length, 60);
  const shown = () => cells(page, "Records", ["Topic", "Offset"]);

  await open("topics/invoices/records");
  await type("Search", "refund");
  await type("Topics", "invoices, refunds.*\n");
  await becomes(shown, expected.slice(0, 50));
  await press("Older");
  await becomes(shown, expected.slice(50));
  await press("Newer");
  await becomes(shown, expected.slice(0, 50));

  await press("Export");
  await page.getByLabel("Records", { exact: true }).last().selectOption("all");
  const [download] = await Promise.all([page.waitForEvent("download"), press("Export")]);
  const exported = fs.readFileSync(await download.path(), "utf8").trim().split("\n").map((line) => place(JSON.parse(line)));
  assert.deepEqual(exported.sort(), expected.toSorted());

  await open("topics/invoices/records?topics=invoices,returns.*");
  await sees("No topic matches 'returns.*'");
}

async function compareSeek({ page, open, press, type, sees }, cli) {
  const [{ now, then, replayed }] = cli("group", "seek", "billing", "--to", INSTANT, "--dry-run");
  assert.deepEqual([now, then, replayed], [17, 10, 7]);

  await open("groups/billing");
  await press("Seek");
  await type("Seek to", `${LOCAL_TIME}\n`);
  await sees(`This replays ${replayed} records.`);
  await sees(`at or after ${LOCAL_TIME}:00 Europe/Berlin (UTC+01:00)`);
  assert.deepEqual(await cells(page, "Preview", ["Offset now", "New offset", "Effect"]), [[String(now), String(then), `replay ${replayed}`]]);
  assert.equal(cli("group", "lag", "billing")[0].committed, now);
}

exports.sameFigures = async (user, program, brokers) => {
  const cli = (...words) => JSON.parse(execFileSync(program, [...words, "-O", "json", "-B", brokers, "--timeout", "60s"], { stdio: "pipe" })).data;
  assert.equal(await user.page.evaluate(() => Intl.DateTimeFormat().resolvedOptions().timeZone), "Europe/Berlin");

  await compareLag(user, cli, "ledger", [{ lag: 7, lost: 0 }]);
  await compareLag(user, cli, "shipping", [{ lag: 2, lost: 0 }, { lag: null, lost: 0 }]);
  await compareLag(user, cli, "audit", [{ lag: 7, lost: 20 }]);
  await compareSearch(user, cli);
  await compareSeveralTopics(user, cli);
  await compareSeek(user, cli);
};
