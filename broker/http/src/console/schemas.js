// The subjects of the schema registry, and what other pages need from it.

import { read } from "./api.js";
import { button, empty, h, link, path, replace, search, span } from "./dom.js";
import { capitalized, count, label } from "./format.js";
import { levelName, registerSchema, setCompatibility, TYPES } from "./schema-actions.js";
import { listing, selected } from "./table.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Page, Part, Subject, SubjectVersion, View } from "./types.js" */

/** The registry may omit the type of an Avro schema. @param {string} [type] */
export const typeName = (type = "AVRO") => TYPES[type] ?? type;

/** @param {SubjectVersion} to */
export const versionLink = ({ subject, version }, text = `${label(subject)}, version ${version}`) => link(path`schemas/${subject}?version=${version}`, text);

/** The versions that have a schema ID, including the soft-deleted ones. @param {number} id @param {AbortSignal} [signal] @returns {Promise<SubjectVersion[]>} */
export const versionsWithId = (id, signal) => read(path`/schemas/ids/${id}/versions?deleted=true`, { signal });

/** The names of subjects. There are none if the registry fails, so that other pages do not depend on it. @param {string} prefix @param {AbortSignal} signal @returns {Promise<string[]>} */
export const subjectNames = (prefix, signal) => read(`/subjects${search({ subjectPrefix: prefix })}`, { signal }).catch(() => []);

/** A figure that links to those of a topic's two subjects that exist. @param {string} topic @param {string[]} subjects @returns {Record<string, Node>} */
export function subjectsFigure(topic, subjects) {
  const links = ["key", "value"].filter((part) => subjects.includes(`${topic}-${part}`)).map((part) =>
    h("a", { href: path`#/schemas/${`${topic}-${part}`}`, "aria-label": `${capitalized(part)} schema` }, capitalized(part)));
  return links.length ? { Schemas: span("inline", links) } : {};
}

/** A record's schema ID, which becomes a link once its subject is known. The topic's own subject is preferred. @param {number} id @param {string} topic @param {Part} part */
export function schemaLink(id, topic, part) {
  const element = span("", `schema ${id}`);
  versionsWithId(id).then((all) => {
    const found = all.findLast((it) => it.subject === `${topic}-${part}`) ?? all[0];
    if (found) replace(element, versionLink(found, `schema ${id} (${label(found.subject)}, version ${found.version})`));
  }, () => {});
  return element;
}

/** @param {Page} page @returns {View} */
export function schemasPage(page) {
  /** @type {Column<Subject>[]} */
  const columns = [
    { title: "Subject", style: "name", cell: (it) => link(path`schemas/${it.subject}`, label(it.subject)) },
    { title: "Type", cell: (it) => typeName(it.type) },
    { title: "Compatibility", cell: (it) => levelName(it.compatibility) },
    { title: "Versions", style: "number", sort: "versions", cell: (it) => count(it.versions) },
    { title: "Latest version", style: "number", cell: (it) => String(it.version) },
    { title: "Schema ID", style: "number", sort: "id", cell: (it) => String(it.id) },
  ];
  const orders = { versions: (/** @type {Subject} */ it) => it.versions, id: (/** @type {Subject} */ it) => it.id };
  const list = listing(page, {
    name: "Subjects",
    load: async (selection, signal) => ({ ...selected(/** @type {Api["Subjects"]} */ (await read("subjects", { signal })).subjects, selection, (/** @type {Subject} */ it) => it.subject, orders), data: null }),
    columns: () => columns,
    key: (it) => it.subject,
    empty: () => empty("No schemas yet", "Set a serializer's schema.registry.url to this address, or run", h("code", {}, "alluvium schema register orders-value order.avsc")),
  });
  return { content: list.content, actions: [button("Default compatibility", () => setCompatibility()), button("New schema", () => registerSchema(), { class: "primary" })] };
}
