// Shows keys, values and headers: JSON indented and coloured, other text as it is, and binary data as a hex dump.

import { h, span } from "./dom.js";
import { printable, size } from "./format.js";

/** @import { Bytes, Child } from "./types.js" */

/** How many characters of text, and bytes of binary data, are shown. The rest can be downloaded. */
const [MAX_TEXT, MAX_DUMP] = [100_000, 8192];
const MAX_INDENT = 32;

/** @param {NonNullable<Bytes>} bytes */
export const toArray = (bytes) => (typeof bytes === "string" ? new TextEncoder().encode(bytes) : Uint8Array.from(atob(bytes.base64), (it) => it.charCodeAt(0)));

/** The text, or base64 if the bytes are not UTF-8. @param {Bytes} bytes */
export const toText = (bytes) => (typeof bytes === "string" ? bytes : (bytes?.base64 ?? ""));

/** @param {NonNullable<Bytes>} bytes */
export const toBase64 = (bytes) => (typeof bytes === "string" ? btoa(Array.from(toArray(bytes), (it) => String.fromCharCode(it)).join("")) : bytes.base64);

/** @param {Uint8Array} bytes */
export const hex = (bytes) => Array.from(bytes, (it) => it.toString(16).padStart(2, "0")).join(" ");

/** The first line's worth of a key or value. @param {Bytes} bytes @param {string} [absent] What to call a null. */
export function preview(bytes, absent = "null") {
  if (bytes === null || bytes === "") return span("absent", bytes === null ? absent : "empty");
  if (typeof bytes !== "string") return h("code", { class: "faint" }, hex(toArray({ base64: bytes.base64.slice(0, 88) })));
  const text = bytes.slice(0, 400);
  const decode = (/** @type {string} */ escape, /** @type {string} */ digits) => (digits ? String.fromCharCode(parseInt(digits, 16)) : escape);
  const decoded = /^\s*[[{"]/.test(text) ? text.replace(/\\(?:u([\da-f]{4})|.)/gi, decode) : text;
  return h("code", {}, printable(decoded.replace(/\s*\n\s*/g, " ")));
}

/** @param {string} text */
function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * Indents JSON token by token, so that numbers keep their digits and objects their order.
 * @template T @param {string} json @param {(token: string, isName: boolean) => T} show Formats a name, string, number or word.
 */
function laidOut(json, show) {
  const tokens = json.match(/"(?:[^"\\]|\\.)*(?:"|\\?$)|[{}[\],:]|[^\s{}[\],:"]+/g) ?? [];
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  return tokens.map((token, at) => {
    if ("{[".includes(token)) return ++depth && "}]".includes(tokens[at + 1] ?? " ") ? token : token + newLine();
    if ("}]".includes(token)) return depth-- && "{[".includes(tokens[at - 1]) ? token : newLine() + token;
    if (token === "," || token === ":") return token === "," ? `,${newLine()}` : ": ";
    return show(token, tokens[at + 1] === ":");
  });
}

/** @param {string} json */
const highlighted = (json) =>
  laidOut(json.slice(0, MAX_TEXT), (token, isName) =>
    token.startsWith('"')
      ? span(isName ? "json-name" : "json-text", printable(isJson(token) ? JSON.stringify(JSON.parse(token)) : token))
      : span(/^[tfn]/.test(token) ? "json-word" : "json-number", token));

/** JSON with one member on each line. Other text stays as it is. @param {string} text */
export const indented = (text) => (isJson(text) ? laidOut(text, (token) => token).join("") : text);

/** @param {Uint8Array} bytes */
function dump(bytes) {
  return Array.from({ length: Math.ceil(Math.min(bytes.length, MAX_DUMP) / 16) }, (_, line) => {
    const part = bytes.subarray(16 * line, 16 * line + 16);
    const text = String.fromCharCode(...part).replace(/[^ -~]/g, ".");
    return [span("faint", (16 * line).toString(16).padStart(8, "0")), `  ${hex(part).padEnd(47)}  `, span("json-text", text), "\n"];
  });
}

/** A key or value in full. @param {string} name @param {NonNullable<Bytes>} bytes @returns {Child} */
export function detailed(name, bytes) {
  const isText = typeof bytes === "string";
  const content = isText ? (isJson(bytes) ? highlighted(bytes) : printable(bytes.slice(0, MAX_TEXT))) : dump(toArray(bytes));
  const isCut = isText ? bytes.length > MAX_TEXT : toArray(bytes).length > MAX_DUMP;
  return [
    h("pre", { class: isText ? null : "dump", tabindex: 0, role: "group", "aria-label": name }, content),
    isCut && h("p", { class: "faint" }, `This is the beginning of ${size(toArray(bytes).length)}. Copy or download it to get the rest.`),
  ];
}

/** @param {string} name @param {BlobPart[]} parts */
export function download(name, parts) {
  const href = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  h("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
