// A subject's page: its versions, and for one of them the schema, the references and the differences from another.

import { ApiError, read } from "./api.js";
import { detailed, download, indented } from "./bytes.js";
import { options, whenLoaded } from "./dialog.js";
import { differences } from "./diff.js";
import { badge, button, card, figures, h, notice, path, replace, search, span } from "./dom.js";
import { count, label, NONE, plural } from "./format.js";
import { failure, live, messageOf } from "./live.js";
import { copyButton } from "./record.js";
import { remember } from "./route.js";
import { deleteSchemas, levelName, registerSchema, setCompatibility } from "./schema-actions.js";
import { typeName, versionLink, versionsWithId } from "./schemas.js";
import { PAGE_ROWS, table } from "./table.js";

/** @import { Child, Page, Schema, Version, View } from "./types.js" */

const SHOWN_VERSIONS = 20;
/** @type {Record<string, string>} */
const EXTENSIONS = { AVRO: "avsc", PROTOBUF: "proto", JSON: "json" };

/** @param {string} subject @param {AbortSignal} signal @returns {Promise<Version[]>} The newest first. */
async function readVersions(subject, signal) {
  const to = path`/subjects/${subject}/versions`;
  /** @type {number[]} */
  const all = await read(`${to}?deleted=true`, { signal });
  // A subject whose versions are all soft-deleted is found only with `deleted`.
  const kept = new Set(await read(to, { signal }).catch((error) => (error instanceof ApiError && error.status === 404 ? [] : Promise.reject(error))));
  return all.toSorted((a, b) => b - a).map((version) => ({ version, isDeleted: !kept.has(version) }));
}

/** @param {Page} page @param {number | string} version @returns {Promise<Schema>} */
const readSchema = ({ name, signal }, version) => read(path`/subjects/${name}/versions/${version}?deleted=true`, { signal });

/** The text without a byte-order mark and carriage returns, which would show as escapes. @param {Schema} schema */
const textOf = ({ schema }) => schema.replace(/^\ufeff/, "").replaceAll("\r\n", "\n");

/** @param {Schema} schema */
const linesOf = (schema) => indented(textOf(schema)).replace(/\n$/, "").split("\n");

/** @param {Schema} schema */
const referenceLines = ({ references = [] }) => references.map((it) => `${label(it.name)}: ${label(it.subject)}, version ${it.version}`);

/** An element that shows `content` once it is loaded. @param {Promise<Child>} content @param {(error: unknown) => Child} failed */
function later(content, failed = (error) => notice("bad", messageOf(error))) {
  const element = h("div", { class: "stack" }, h("div", { class: "loading" }, "Loading…"));
  content.then((it) => replace(element, it), (error) => replace(element, failed(error)));
  return element;
}

/** @param {Page} page @param {Schema} schema @param {Version[]} versions */
function differencesCard(page, schema, versions) {
  const others = versions.filter((it) => it.version !== schema.version);
  if (!others.length) return null;
  const body = h("div", { class: "padded" });
  /** @param {string} version */
  async function compared(version) {
    if (!version) return h("p", { class: "faint" }, "No earlier version exists.");
    // The differences always lead from the older version to the newer one.
    const [older, newer] = [await readSchema(page, version), schema].sort((a, b) => a.version - b.version);
    const references = differences("Differences in references", referenceLines(older), referenceLines(newer));
    return [
      h("h3", {}, `From version ${older.version} to version ${newer.version}`),
      differences("Differences", linesOf(older), linesOf(newer)) ?? h("p", { class: "faint" }, "The texts have the same lines."),
      references && [h("h3", {}, "In references"), references],
    ];
  }
  const against = String((others.find((it) => String(it.version) === page.query.against) ?? others.find((it) => it.version < schema.version))?.version ?? "");
  const change = (/** @type {{ target: HTMLSelectElement }} */ { target }) => {
    remember(page, { version: String(schema.version), against: target.value });
    replace(body, later(compared(target.value)));
  };
  const titles = Object.fromEntries(others.map((it) => [it.version, `Version ${it.version}${it.isDeleted ? " (deleted)" : ""}`]));
  const select = h("select", { id: "against", change }, !against && options({ "": "Choose a version" }, ""), options(titles, against));
  replace(body, later(compared(against)));
  return card("Differences", span("inline", h("label", { for: "against" }, "Compare with"), select), body);
}

/** @param {Schema} schema */
function referencesCard({ references = [] }) {
  const rows = table("References", [{ title: "Name", style: "name", cell: (it) => h("code", {}, label(it.name)) }, { title: "Schema", style: "wide", cell: (it) => versionLink(it) }], references);
  return card("References", null, references.length ? rows : h("p", { class: "padded faint" }, "This version references no other schema."));
}

/** @param {Page} page @param {Schema} schema @returns {Promise<Child>} */
async function referrers({ name, signal }, { version, deleted }) {
  /** @type {number[]} A referenced version cannot be deleted. */
  const ids = deleted ? [] : await read(path`/subjects/${name}/versions/${version}/referencedby`, { signal });
  if (!ids.length) return h("p", { class: "faint" }, "No schema references this version.");
  // The user may not be allowed to see the subjects of an ID.
  const found = await Promise.all(ids.slice(0, PAGE_ROWS).map(async (id) => ({ id, versions: await versionsWithId(id, signal).catch(() => []) })));
  return [
    h("ul", { class: "links" }, found.map(({ id, versions }) => (versions.length ? versions.map((it) => h("li", {}, versionLink(it))) : h("li", {}, `Schema ${id}`)))),
    ids.length > found.length && h("p", { class: "faint" }, `These are the first ${count(found.length)} of ${plural(ids.length, "schema")}.`),
  ];
}

/** @param {Page} page @param {Schema} schema @param {Version[]} versions @returns {Child} */
function details(page, schema, versions) {
  const save = () => download(`${page.name}-${schema.version}.${EXTENSIONS[schema.schemaType ?? "AVRO"] ?? "txt"}`, [schema.schema]);
  const text = card(`Version ${schema.version}`, span("buttons", copyButton("Copy schema", schema.schema), button("Download", save)),
    h("div", { class: "padded stack" },
      schema.deleted && notice("warn", "This version is soft-deleted. Records that were written with it can still be decoded."),
      detailed("Schema", textOf(schema))));
  const changes = differencesCard(page, schema, versions);
  return [
    changes ? h("div", { class: "halves" }, text, changes) : text,
    h("div", { class: "halves" }, referencesCard(schema), card("Referenced by", null, h("div", { class: "padded" }, later(referrers(page, schema))))),
  ];
}

/** @param {Page} page @returns {View} */
export function subjectPage(page) {
  const { name, query } = page;
  const below = h("div", { class: "stack dependent" });
  let limit = SHOWN_VERSIONS;
  /** @type {string | undefined} */
  let chosen;
  /** @type {Schema | undefined} */
  let schema;
  /** @param {Version[]} versions */
  async function readChosen(versions) {
    chosen = query.version || String((versions.find((it) => !it.isDeleted) ?? versions[0]).version);
    schema = await readSchema(page, chosen);
    summary.redraw();
    return details(page, schema, versions);
  }
  /** @param {AbortSignal} signal */
  async function load(signal) {
    const [versions, config] = await Promise.all([readVersions(name, signal), read(path`/config/${name}?defaultToGlobal=true`, { signal }).catch(() => null)]);
    // A schema may be large and does not change, so it is read only once.
    if (!chosen) replace(below, later(readChosen(versions), failure));
    return { versions, level: config?.compatibilityLevel };
  }
  const showMore = () => {
    limit *= 2;
    summary.redraw();
  };
  const summary = live(page.signal, load, ({ versions, level }) => {
    const shown = versions.filter((it, at) => at < limit || String(it.version) === chosen);
    const links = shown.map(({ version, isDeleted }) =>
      h("a", { class: "button", "data-key": `version ${version}`, href: `${path`#/schemas/${name}`}${search({ version })}`, "aria-current": String(version) === chosen && "true" },
        `Version ${version}`, isDeleted && [" ", badge("warn", "Deleted")]));
    return [
      figures({
        Version: schema ? `${schema.version}` : NONE,
        "Schema ID": schema ? String(schema.id) : NONE,
        Type: schema ? typeName(schema.schemaType) : NONE,
        "Latest version": String(versions.find((it) => !it.isDeleted)?.version ?? NONE),
        Compatibility: levelName(level),
      }),
      h("nav", { class: "buttons versions", "aria-label": "Versions" }, links, shown.length < versions.length && button("Show more", showMore)),
    ];
  });
  const newVersion = () => whenLoaded("New version", readSchema(page, chosen ?? "latest"), (it) => registerSchema({ ...it, schema: indented(textOf(it)) }));
  const remove = () => whenLoaded("Delete", readVersions(name, page.signal), (versions) => deleteSchemas(name, versions, schema?.version ?? versions[0].version));
  const actions = [
    button("Delete", remove, { class: "destructive" }),
    button("Set compatibility", () => setCompatibility(name)),
    button("New version", newVersion, { class: "primary" }),
  ];
  return { content: [summary.element, below], actions };
}
