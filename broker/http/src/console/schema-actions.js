// The dialogs that check and register a schema, delete versions, and set the compatibility level.

import { ApiError, read, send } from "./api.js";
import { ask, choice, confirmByName, dialog, field, form, row, textField, toast, valuesOf, whenLoaded } from "./dialog.js";
import { button, h, notice, path, replace } from "./dom.js";
import { and, capitalized, count, label, NONE } from "./format.js";
import { messageOf } from "./live.js";
import { go } from "./route.js";

/** @import { Schema, Version } from "./types.js" */

/** @type {Record<string, string>} */
export const TYPES = { AVRO: "Avro", PROTOBUF: "Protobuf", JSON: "JSON Schema" };
const LEVELS = ["BACKWARD", "BACKWARD_TRANSITIVE", "FORWARD", "FORWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE", "NONE"];
/** An object without one of these is more likely a record than a JSON Schema. */
const KEYWORDS = ["$schema", "$ref", "$defs", "definitions", "type", "properties", "allOf", "anyOf", "oneOf", "enum", "const"];

/** @param {string | undefined} level */
export const levelName = (level) => (level ? capitalized(level.toLowerCase().replace("_", " ")) : NONE);

/** @param {string} text */
const parseReferences = (text) => text.split("\n").flatMap((line, at) => {
  if (!line.trim()) return [];
  const [, name, subject, version] = /^(.+?)\s*=\s*(.+?)(?::(?:(\d+)|latest))?$/.exec(line.trim()) ?? [];
  if (!name) throw new Error(`Line ${at + 1} of the references is not NAME=SUBJECT or NAME=SUBJECT:VERSION.`);
  return [{ name, subject, version: Number(version ?? -1) }];
});

/** The registry reports syntax errors, with their place. @param {string} text */
function objectOf(text) {
  try {
    return text.trimStart().startsWith("{") ? JSON.parse(text.trim()) : null;
  } catch {
    return null;
  }
}

/** The request for the form's values. A registry's export is unwrapped. @param {Record<string, string>} values */
function bodyOf({ schema, schemaType, references: lines }) {
  const json = objectOf(schema);
  const references = parseReferences(lines);
  if (!json || KEYWORDS.some((it) => it in json)) return { schema, schemaType, references };
  if (typeof json.schema !== "string") throw new Error('This is JSON, but not a schema: it has neither "type" nor "$schema".');
  const { metadata, ruleSet } = json;
  return { schema: json.schema, schemaType: json.schemaType, references: references.length ? references : json.references, metadata, ruleSet };
}

/** @param {Record<string, string>} values */
async function verdict(values) {
  /** @type {{ is_compatible: boolean, messages: string[] }} */
  const checked = await read(path`/compatibility/subjects/${values.subject}/versions?verbose=true`, { method: "POST", body: bodyOf(values) });
  if (checked.is_compatible) return notice("good", "The schema is valid and compatible.");
  return checked.messages.map((it) => notice("bad", `Incompatible ${label(it)}`));
}

/** @param {Schema} [from] The version to start with. */
export function registerSchema(from) {
  const result = h("div", { class: "stack", role: "status" });
  let edits = 0;
  const discard = () => {
    edits += 1;
    replace(result, null);
  };
  async function check() {
    if (!fields.reportValidity()) return;
    discard();
    const version = edits;
    for (const it of fields.querySelectorAll("[role=alert]")) replace(it, null);
    const content = await verdict(valuesOf(fields)).catch((error) => notice("bad", messageOf(error)));
    if (version === edits) replace(result, content);
  }
  /** @param {Record<string, string>} values */
  async function register(values) {
    discard();
    const { id, version } = await send("POST", path`/subjects/${values.subject}/versions`, bodyOf(values));
    element.close();
    go(path`schemas/${values.subject}?version=${version}`);
    toast(`The schema is version ${version} of ${label(values.subject)}, with ID ${id}.`);
  }
  const references = from?.references?.map((it) => `${it.name}=${it.subject}:${it.version}`).join("\n");
  const fields = form([
    row(field("Subject", "subject", { required: true, value: from?.subject, readonly: Boolean(from), placeholder: "orders-value" }), choice("Type", "schemaType", TYPES, from?.schemaType)),
    textField("Schema", "schema", from?.schema, { rows: 14, required: true }, "The schema's text, or a version as a registry exports it."),
    textField("References", "references", references, { rows: 2 }, "One on each line, as NAME=SUBJECT or NAME=SUBJECT:VERSION."),
    result,
  ], [button("Cancel", () => element.close()), button("Check", check), h("button", { class: "primary" }, "Register")], register);
  fields.addEventListener("input", discard);
  const element = dialog(from ? "New version" : "New schema", fields);
}

/** @param {string} [subject] Without one, the default of all subjects. */
export function setCompatibility(subject) {
  const title = subject ? `Compatibility of ${label(subject)}` : "Default compatibility";
  const to = subject ? path`/config/${subject}` : "/config";
  const loading = read(to).catch((error) => (error instanceof ApiError && error.status === 404 ? null : Promise.reject(error)));
  whenLoaded(title, Promise.all([loading, read("/config")]), ([own, general]) => {
    const levels = { ...(subject && { "": `Default (${levelName(general.compatibilityLevel)})` }), ...Object.fromEntries(LEVELS.map((it) => [it, levelName(it)])) };
    const before = (own ?? general).compatibilityPolicy ?? "STRICT";
    const content = [
      h("p", {}, "Backward: a new version must read the data of the latest one. Forward: the reverse. Full: both. Transitive: for all versions."),
      row(choice("Level", "level", levels, own?.compatibilityLevel ?? ""), choice("JSON Schema policy", "policy", { STRICT: "Strict", LENIENT: "Lenient" }, before)),
      subject && own && h("p", { class: "faint" }, "Choosing the default level removes all of this subject's own settings."),
    ];
    ask(title, content, "Save", async ({ level, policy }) => {
      if (!level && own) await send("DELETE", to);
      if (level || policy !== before) await send("PUT", to, { compatibility: level, ...(policy !== before && { compatibilityPolicy: policy }) });
      return `The compatibility level is now ${levelName(level || general.compatibilityLevel).toLowerCase()}.`;
    });
  });
}

/** @param {Version[]} versions */
function versionNames(versions) {
  if (versions.length > 10) return `${count(versions.length)} versions`;
  return `${versions.length > 1 ? "versions" : "version"} ${and(versions.map(({ version }) => version).toReversed())}`;
}

/**
 * @param {string} subject @param {Version[]} versions The newest first.
 * @param {number | undefined} only Without it, all versions. @param {boolean} isPermanent
 */
function confirmDeletion(subject, versions, only, isPermanent) {
  const chosen = versions.filter(({ version }) => only === undefined || version === only);
  const kept = chosen.filter(({ isDeleted }) => !isDeleted);
  const affected = isPermanent ? chosen : kept;
  const names = versionNames(affected);
  if (!affected.length) throw new Error("This is soft-deleted already. Choose Permanent to remove it for good.");

  const consequence = isPermanent
    ? notice("bad", "Records that were written with these schemas can no longer be decoded, unless another subject has the same schema. This cannot be undone.")
    : "Compatibility checks then ignore what is deleted, and producers that do not register their schema fail if they use it. Existing records can still be decoded.";
  const to = only === undefined ? path`/subjects/${subject}` : path`/subjects/${subject}/versions/${only}`;
  let isSoftDeleted = kept.length === 0;
  confirmByName(`Delete ${names} of ${label(subject)}?`, subject, consequence, isPermanent ? "Delete permanently" : "Delete", async () => {
    // The registry removes only what was soft-deleted before.
    if (!isSoftDeleted) await send("DELETE", to);
    isSoftDeleted = true;
    if (isPermanent) {
      await send("DELETE", `${to}?permanent=true`).catch((error) => {
        throw new Error(`This is soft-deleted, but its permanent deletion failed. ${messageOf(error)}`);
      });
    }

    go(isPermanent && chosen.length === versions.length ? "schemas" : path`schemas/${subject}`);
    return `${capitalized(names)} of ${label(subject)} ${affected.length > 1 ? "were" : "was"} ${isPermanent ? "deleted permanently" : "soft-deleted"}.`;
  });
}

/** @param {string} subject @param {Version[]} versions The newest first. @param {number} shown The version that the page shows. */
export function deleteSchemas(subject, versions, shown) {
  const content = row(
    choice("Versions", "versions", { one: `Only version ${shown}`, all: "All versions" }),
    choice("Deletion", "deletion", { soft: "Soft: records stay readable", permanent: "Permanent" }));
  ask(`Delete from ${label(subject)}`, content, "Continue", async (values) =>
    confirmDeletion(subject, versions, values.versions === "one" ? shown : undefined, values.deletion === "permanent"));
}
