// trend.mjs TREND_JS: checks that the console finds the trends of the cases on standard input.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { json } from "node:stream/consumers";

const source = readFileSync(process.argv[2]).toString("base64");
const { directionOf } = await import(`data:text/javascript;base64,${source}`);

for (const { period, consumed, stepMs, expected } of await json(process.stdin)) {
  assert.equal(directionOf(period, consumed, stepMs), expected, JSON.stringify(period));
}
