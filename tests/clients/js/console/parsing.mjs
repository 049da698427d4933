// parsing.mjs FORMAT_JS: checks how the console reads the times and settings that users type.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { mock } from "node:test";

const source = readFileSync(process.argv[2]).toString("base64");
const { parseDuration, parseSetting, position } = await import(`data:text/javascript;base64,${source}`);

process.env.TZ = "UTC";
mock.timers.enable({ apis: ["Date"], now: Date.parse("2026-05-31T08:00Z") });

for (const [typed, sent] of [
  ["3 months ago", "@2026-02-28T08:00:00.000Z"],
  ["1 Year ago", "@2025-05-31T08:00:00.000Z"],
  ["15m ago", "@-900000ms"],
  ["2 weeks ago", "@-1209600000ms"],
  ["500ms ago", "@-500ms"],
  ["2026-02-14 08:00", "@2026-02-14T08:00:00.000Z"],
  ["1,200", "1200"],
]) {
  assert.equal(position(typed), sent);
}

// The broker rejects these.
for (const typed of ["3M ago", "3 mo ago", "2 decades ago", "5 microseconds ago", "999999999 years ago", "2026-02-30"]) {
  assert.equal(position(typed), typed);
}

for (const [name, typed, sent] of [
  ["retention.ms", "3m", "180000"],
  ["retention.ms", "3M", "3M"],
  ["retention.ms", "3 months", "3 months"],
  ["retention.ms", "0,500 d", "0,500 d"],
  ["retention.ms", "unlimited", "-1"],
  ["retention.bytes", "2 GiB", "2147483648"],
  ["delete.retention.ms", "unlimited", "9223372036854775807"],
  ["errors.deadletterqueue.topic.name", "forever", "forever"],
]) {
  assert.equal(parseSetting(name, typed), sent);
}

assert.deepEqual(["30m", " 1h30m ", "1.5 hours", "1 day 2 s"].map(parseDuration), [1_800_000, 5_400_000, 5_400_000, 86_402_000]);
for (const typed of ["30", "1h30", "0s", "-5m", "3M", "2 months", "soon", "1,5h", `${"9".repeat(20)}d`]) {
  assert.throws(() => parseDuration(typed), /is not a duration/, typed);
}

const { capitalized } = await import(`data:text/javascript;base64,${source}`);
assert.deepEqual(["pending", "the end.", "views-0 is full", "start.position is invalid"].map(capitalized), ["Pending", "The end.", "views-0 is full", "start.position is invalid"]);
