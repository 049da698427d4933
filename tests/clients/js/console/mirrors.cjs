// A migration from the mirror's creation to a late write at its source, and the mirror's deletion.
const assert = require("node:assert/strict");
const { user: userOf } = require("./user.cjs");

exports.migrate = async ({ page, open, sees, press, type, inspect, api }, sourceBootstrap, sourceBase) => {
  const source = userOf(page, sourceBase).api;
  const write = (to, value) => to("topics/orders/records", { records: [{ value }] });
  await source("topics", { name: "orders", partitions: 1 });
  await source("topics", { name: "scratch", partitions: 1 });
  await write(source, "first");

  await open("mirrors");
  await press("New mirror");
  await page.setViewportSize({ width: 1280, height: 800 });
  await page.getByLabel("Security protocol").selectOption("SASL_SSL");
  const { y, height } = await page.getByRole("button", { name: "Preview" }).boundingBox();
  const frame = await page.getByRole("dialog").boundingBox();
  assert(y + height <= frame.y + frame.height, "the button is in view");
  await page.getByLabel("Security protocol").selectOption("PLAINTEXT");
  await type("Name", "old");
  await type("Source", sourceBootstrap);
  await type("Copy from", "yesterday-ish");
  await press("Preview");
  await sees(/is not a valid offset or time/);
  await type("Copy from", "2d ago");
  const capitalize = async (texts) => texts.map((await import("/console/format.js")).capitalized);
  assert.deepEqual(await page.evaluate(capitalize, ["the end.", "views-0 is full", "start.position is bad"]), ["The end.", "views-0 is full", "start.position is bad"]);
  await type("Other settings", "topics.exclude=scr.*");
  await press("Preview");
  await sees("The mirror copies 1 topic and the offsets of 0 groups: orders");
  assert.deepEqual((await api("mirrors")).mirrors, []);
  await inspect("new-mirror");
  await press("Create");
  await page.getByRole("link", { name: "orders" }).waitFor();

  await open("topics");
  await page.getByRole("row").filter({ hasText: "orders" }).getByText("mirrored").waitFor();
  await open("topics/orders");
  await sees("This topic is read-only.");
  await inspect("mirrored-topic");

  await api("mirrors/old/pause", {});
  await write(source, "second");
  await open("mirrors/old");
  assert.equal(await page.locator('dt:text-is("Lag") + dd').innerText(), "Unknown");
  await press("Promote");
  await press("Preview");
  await page.getByRole("dialog").getByText(/paused/).waitFor();
  assert.equal(await page.getByRole("dialog").getByRole("button", { name: "Promote" }).count(), 0);
  await press("Fail over instead");
  await page.getByRole("dialog", { name: "Fail over mirror old" }).waitFor();
  await press("Preview");
  await sees("Topic orders loses");
  await inspect("fail-over");
  await page.keyboard.press("Escape");
  await page.getByRole("dialog").waitFor({ state: "detached" });
  await press("Promote");

  await api("mirrors/old/resume", {});
  while ((await api("mirrors/old/readiness", { promote: [] })).obstacles.length) await page.waitForTimeout(200);
  await press("Preview");
  await sees("Nothing is missing");
  await inspect("promote-mirror");
  await press("Promote");
  await sees("1 topic promoted.");
  while (!JSON.stringify(await api("events")).includes("promoted topic 'orders' of mirror 'old'")) await page.waitForTimeout(200);
  await write(api, "third");
  assert.equal((await api("stats/topics/orders")).topic.mirror_state, null);

  await write(source, "late");
  await open("overview");
  await sees("Late writes at the source.");
  await inspect("failing-mirror");
  await press("old");
  await sees("Is a producer still writing there?");

  await press("Delete mirror");
  await sees("The source has 1 offset of topic orders that did not arrive here.");
  await type("Type old to confirm", "old\n");
  await sees("No mirrors yet");
};
