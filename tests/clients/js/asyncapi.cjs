// asyncapi.cjs URL SOURCES: registers the schemas of the AsyncAPI test in schemas.rs.
// asyncapi.cjs URL: checks the document on standard input, and that the node at URL soon serves the same.

const assert = require("node:assert/strict");
const { readFileSync } = require("node:fs");
const { setTimeout } = require("node:timers/promises");
const { AvroSchemaParser } = require("@asyncapi/avro-schema-parser");
const { DiagnosticSeverity, Parser } = require("@asyncapi/parser");
const { ProtoBuffSchemaParser } = require("@asyncapi/protobuf-schema-parser");

const [url, sources] = process.argv.slice(2);
const TYPES = { avsc: "AVRO", proto: "PROTOBUF", json: "JSON" };
const TREES = {
  avsc: JSON.stringify({ type: "record", name: "Tree", fields: [{ name: "children", type: { type: "array", items: "Tree" } }] }),
  proto: 'syntax = "proto3"; message Tree { repeated Tree children = 1; }',
  json: JSON.stringify({ type: "object", properties: { children: { type: "array", items: { $ref: "#" } } } }),
};

async function call(path, options) {
  const response = await fetch(url + path, options);
  const text = await response.text();
  assert.ok(response.ok, `${path}: ${text}`);
  return JSON.parse(text);
}

async function register() {
  const headers = { "content-type": "application/vnd.schemaregistry.v1+json" };
  const source = (name) => readFileSync(`${sources}/${name}`, "utf8");
  for (const [kind, schemaType] of Object.entries(TYPES)) {
    const post = (subject, schema, references) =>
      call(`/subjects/${subject}/versions`, { method: "POST", headers, body: JSON.stringify({ schemaType, schema, references }) });
    const subject = `customer.${kind}`;
    await post(subject, source(subject));
    await post(`${kind}-orders-key`, source(subject));
    await post(`${kind}-orders-value`, source(`order.${kind}`), [{ name: kind === "avsc" ? "shop.Customer" : subject, subject, version: 1 }]);
    await post(`${kind}-trees-value`, TREES[kind]);
  }
}

async function check() {
  const text = readFileSync(0, "utf8");
  // Each node refreshes its view of the groups periodically.
  let served;
  while (!Object.keys((served = await call("/v1/asyncapi.json")).operations).length) await setTimeout(200);
  assert.deepEqual(served, JSON.parse(text));
  // Every reference must be inlined, so the parser may not read files or URLs.
  assert.doesNotMatch(text, /"\$ref":\s*"[^#]/);
  const { document, diagnostics } = await new Parser({ schemaParsers: [AvroSchemaParser(), ProtoBuffSchemaParser()] }).parse(text);
  const errors = diagnostics.filter(({ severity }) => severity === DiagnosticSeverity.Error);
  assert.deepEqual(errors.map(({ path, message }) => `${path.join("/")}: ${message}`), []);

  const channel = (topic) => document.channels().all().find((it) => it.address() === topic);
  const payload = (topic) => channel(topic).messages().all()[0].payload();
  for (const kind of Object.keys(TYPES)) {
    assert.deepEqual(Object.keys(payload(`${kind}-orders`).properties().customer.properties()), ["name"], kind);
    assert.deepEqual(Object.keys(payload(`${kind}-trees`).properties()), ["children"], kind);
  }
  assert.ok(channel("plain"), "a topic without a schema has a channel");
  const receivers = document.operations().filterByReceive();
  assert.deepEqual(receivers.flatMap((it) => it.channels().all().map((read) => read.address())), ["plain"]);
  assert.match(JSON.stringify(receivers[0].json().bindings), /readers/);
  console.log("ok");
}

(sources ? register() : check()).catch((error) => {
  console.error(error);
  process.exit(1);
});
