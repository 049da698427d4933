// The schema registry's pages, and records that have a schema.
const assert = require("node:assert/strict");
const fs = require("node:fs");
const { MARKUP } = require("./user.cjs");

async function registry(base, method, path, body) {
  const response = await fetch(`${base}/${path}`, { method, headers: { "Content-Type": "application/json" }, ...(body && { body: JSON.stringify(body) }) });
  assert(response.ok, `${path}: ${response.ok || (await response.text())}`);
  return response.json();
}
const register = async (base, subject, schema, more) => (await registry(base, "POST", `subjects/${encodeURIComponent(subject)}/versions`, { schema, ...more })).id;
const avro = (name, ...fields) => `{"type":"record","name":"${name}","fields":[${fields}]}`;
const ID = '{"name":"id","type":"long","default":9007199254740993}';

exports.compareSchemas = async ({ page, base, open, sees, press, type, inspect }) => {
  const shared = `shared/${MARKUP}`;
  await register(base, shared, avro("Address", '{"name":"city","type":"string"}'));
  const note = `{"name":"note","type":"string","default":"${MARKUP}"}`;
  await register(base, "orders-value", avro("Order", ID));
  await register(base, "orders-value", avro("Order", ID, note));
  await register(base, "orders-value", avro("Order", ID, '{"name":"to","type":["null","Address"],"default":null}'), { references: [{ name: "Address", subject: shared, version: 1 }] });
  await registry(base, "DELETE", "subjects/orders-value/versions/1");
  const changes = () => page.getByRole("group", { name: "Differences", exact: true }).locator(".good code, .bad code").allTextContents().then((all) => all.map((it) => it.replace(/ +/g, " ")));

  await open("schemas");
  await sees(shared);
  await inspect("schemas");
  await type("Filter", "ORD");
  await page.getByText(shared).waitFor({ state: "detached" });
  await press("orders-value");
  await page.getByRole("group", { name: "Schema", exact: true }).getByText("9007199254740993").waitFor();
  await sees("From version 2 to version 3");
  assert.deepEqual((await changes()).filter((it) => it.includes('"name"')), ['Removed: "name": "note",', 'Added: "name": "to",']);
  await inspect("subject", [["dark", 360], ["dark", 1440], ["light", 1440]]);
  await page.getByLabel("Compare with").selectOption("Version 1 (deleted)");
  await page.reload();
  await sees("From version 1 to version 3");
  assert.deepEqual((await changes()).filter((it) => it.startsWith("Removed")), []);
  await press(`${shared}, version 1`);
  await press("orders-value, version 3");
  await press("Version 1 Deleted");
  await sees("This version is soft-deleted.");
  await registry(base, "DELETE", "subjects/orders-value");
  await open("schemas/orders-value");
  await page.getByRole("link", { name: "Version 3 Deleted" }).waitFor();

  // Two schemas of almost 1 MiB with the same lines in opposite orders, and one with a single change.
  const values = Array.from({ length: 140_000 }, (_, at) => at);
  await registry(base, "PUT", "config/large", { compatibility: "NONE" });
  for (const examples of [values.toReversed(), values, values.with(70_000, -1)]) await register(base, "large", JSON.stringify({ examples }), { schemaType: "JSON" });
  await page.keyboard.press("/");
  await page.keyboard.type("larg\n");
  await sees("1 line added, 1 removed");
  await press("Version 2");
  await sees("The texts differ too much");
  assert((await changes()).length < 2100);
};

exports.registerSchemas = async ({ page, base, open, sees, press, type, inspect }) => {
  const subject = `new/${MARKUP}`;
  const get = (path) => registry(base, "GET", path.replace("SUBJECT", encodeURIComponent(subject)));
  const field = (label) => page.getByRole("dialog").getByLabel(label, { exact: true });
  async function setLevel(button, level, result) {
    await press(button);
    await field("Level").selectOption({ label: level });
    await inspect("compatibility");
    await press("Save");
    await sees(`The compatibility level is now ${result}.`);
  }
  await register(base, "address", avro("Address"));

  await open("schemas");
  await setLevel("Default compatibility", "Full", "full");
  await press("New schema");
  await type("Subject", subject);
  await field("Schema").fill('{"id": 1}');
  await press("Register");
  await sees("This is JSON, but not a schema");
  await field("Schema").fill(avro("Order", ID, '{"name":"to","type":"Address"}'));
  await press("Check");
  await sees("the type 'Address' is not defined");
  await type("References", "Address=address");
  await press("Check");
  await sees("The schema is valid and compatible.");
  assert.deepEqual(await get("subjects"), ["address"]);
  await press("Register");
  await sees(`The schema is version 1 of ${subject}, with ID 2.`);

  await press("New version");
  const changed = (await field("Schema").inputValue()).replace('"to"', '"from"');
  await field("Schema").fill(changed);
  await press("Check");
  await sees("READER_FIELD_MISSING_DEFAULT_VALUE at /from");
  await inspect("incompatible-schema");
  await press("Register");
  await sees("incompatible with an earlier schema");
  await press("Cancel");
  await setLevel("Set compatibility", "None", "none");
  await press("New version");
  await field("Schema").fill(changed);
  await press("Register");
  await sees("From version 1 to version 2");
  const exported = await get("subjects/SUBJECT/versions/2");
  assert.equal(exported.schema, avro("Order", ID, '{"name":"from","type":"Address"}'));
  await setLevel("Set compatibility", "Default (Full)", "full");
  assert.deepEqual(await get("config/SUBJECT?defaultToGlobal=true"), { compatibilityLevel: "FULL" });

  await open("schemas");
  await press("New schema");
  await type("Subject", "copy");
  await field("Type").selectOption("JSON");
  await field("Schema").fill(JSON.stringify(exported));
  await press("Register");
  await sees(`The schema is version 1 of copy, with ID ${exported.id}.`);
};

exports.decodeRecords = async ({ page, base, open, sees, press, type, inspect, api }) => {
  await api("topics", { name: "payments", partitions: 1 });
  const id = await register(base, "payments-value", avro("Payment", ID, '{"name":"payer","type":"string"}'));
  await register(base, "payments-key", '"string"');
  const framed = (...bytes) => ({ base64: Buffer.from([0, 0, 0, 0, id, ...bytes]).toString("base64") });
  // The first record has a padded varint, so encoding it again would change its bytes. The second is truncated.
  await api("topics/payments/records", { records: [{ value: framed(0x8e, 0, 6, ...Buffer.from("ann")) }, { value: framed(0xff) }] });
  const stored = async (query = "") => (await api(`topics/payments/records?partition=0&offset=0${query}`)).records;
  const drawer = page.getByRole("dialog");

  await open("topics/payments");
  await sees("Not decoded");
  await press("Produce");
  for (const part of ["Key", "Value"]) await page.getByLabel(`${part} format`).getByText("latest schema").waitFor({ state: "attached" });
  await type("Key", '"bob"');
  await type("Value", '{"id":9007199254740993,"payer":"bob"}');
  await inspect("produce-with-schema");
  await press("Produce");
  await sees("at offset 2.");
  await inspect("decoded-records");
  await open("topics/payments/records?record=0:1");
  await drawer.getByText("Not decoded.").waitFor();
  await inspect("undecoded-record");

  await open("topics/payments/records?filter=payer = ann");
  await sees(/^1 result/);
  await page.getByRole("button", { name: /Open record 0:0/ }).click();
  await drawer.getByRole("link", { name: `schema ${id} (payments-value, version 1)` }).waitFor();
  await inspect("decoded-record");
  await press("Send again");
  await press("Produce");
  await sees("at offset 3.");
  await press("Send again");
  await type("Value", '{"id":8,"payer":"eve"}');
  await press("Produce");
  await sees("at offset 4.");
  const [records, decoded] = [await stored(), await stored("&decode=true")];
  assert.deepEqual(records[3].value, records[0].value);
  assert.deepEqual([decoded[2].key, decoded[2].value_schema_id, decoded[4].value_schema_id], ['"bob"', id, id]);
  assert.match(decoded[2].value, /9007199254740993/);
  assert.deepEqual(JSON.parse(decoded[4].value), { id: 8, payer: "eve" });

  await open("topics/payments");
  await sees("5 records");
  const parts = (all) => all.toSorted((a, b) => a.offset - b.offset).map(({ key, value }) => ({ key, value }));
  for (const [encoding, expected] of [["stored", records], ["decoded", decoded]]) {
    await press("Export");
    await page.getByLabel("Keys and values with a schema").selectOption(encoding);
    const [download] = await Promise.all([page.waitForEvent("download"), press("Export")]);
    assert.deepEqual(parts(fs.readFileSync(await download.path(), "utf8").trim().split("\n").map((line) => JSON.parse(line))), parts(expected));
  }
  await press("Value schema");
  await page.getByRole("heading", { name: "payments-value" }).waitFor();

  await api("topics", { name: "events", partitions: 1 });
  await register(base, "events-value", 'syntax = "proto3";\r\nmessage Opened { string by = 1; }\r\nmessage Closed { string by = 1; }\r\n', { schemaType: "PROTOBUF" });
  await open("topics/events");
  await press("Produce");
  await type("Protobuf message", "Closed");
  await type("Value", '{"by":"ann"}');
  await press("Produce");
  await page.getByRole("button", { name: /Open record 0:0.*ann/ }).click();
  await press("Send again");
  await page.getByLabel("Protobuf message").waitFor();
  await type("Value", '{"by":"bob"}');
  await press("Produce");
  await sees("Name the Protobuf message.");
  await open("schemas/events-value");
  await page.getByRole("group", { name: "Schema", exact: true }).getByText("message Closed").waitFor();
};

exports.slowRegistry = async ({ page, base, open, sees, press, type, api }) => {
  await api("topics", { name: "slow", partitions: 1 });
  await register(base, "slow-value", '"string"');
  let respond;
  const released = new Promise((resolve) => (respond = resolve));
  await page.route("**/versions/latest", (route) => released.then(() => route.continue()));

  await open("topics/slow");
  await press("Produce");
  await type("Key", "ann");
  await type("Value", '"hello"');
  await press("Produce");
  respond();
  await sees("at offset 0.");
  const [record] = (await api("topics/slow/records?partition=0&offset=0&decode=true")).records;
  assert.deepEqual([record.key, record.value, typeof record.value_schema_id], ["ann", '"hello"', "number"]);
};

exports.deleteSchemas = async ({ page, base, open, sees, press, type, inspect }) => {
  const subject = `old/${MARKUP}`;
  const versions = (query = "") => registry(base, "GET", `subjects/${encodeURIComponent(subject)}/versions${query}`);
  async function choose(which, deletion) {
    await press("Delete");
    await page.getByRole("dialog").getByLabel("Versions").selectOption(which);
    await page.getByLabel("Deletion").selectOption(deletion);
    await press("Continue");
  }
  const confirm = () => type(`Type ${subject} to confirm`, `${subject}\n`);
  for (const fields of [[], [ID], [ID, '{"name":"note","type":"string","default":""}']]) await register(base, subject, avro("Address", ...fields));
  await register(base, "user", avro("User", '{"name":"home","type":"Address"}'), { references: [{ name: "Address", subject, version: 1 }] });

  await open(`schemas/${encodeURIComponent(subject)}?version=2`);
  await sees("From version 1 to version 2");
  await choose("one", "soft");
  await confirm();
  await page.getByRole("link", { name: "Version 2 Deleted" }).waitFor();
  assert.deepEqual([await versions(), await versions("?deleted=true")], [[1, 3], [1, 2, 3]]);

  await choose("all", "permanent");
  await sees(`Delete versions 1, 2, and 3 of ${subject}?`);
  await sees("can no longer be decoded");
  await inspect("delete-schemas");
  await confirm();
  await page.getByRole("alert").getByText(/reference/i).waitFor();
  assert.deepEqual(await versions(), [1, 3]);

  await registry(base, "DELETE", "subjects/user");
  await registry(base, "DELETE", "subjects/user?permanent=true");
  await page.route(/permanent=true/, (route) => route.abort(), { times: 1 });
  await confirm();
  await sees("This is soft-deleted, but its permanent deletion failed.");
  await confirm();
  await sees("were deleted permanently.");
  await sees("No schemas yet");
  assert.deepEqual(await registry(base, "GET", "subjects?deleted=true"), []);
};
