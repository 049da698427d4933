// Decodes the record header `amqp`, whose format broker/formats/src/amqp defines.

import { hex, toArray } from "./bytes.js";
import { dateTime } from "./format.js";

/** @import { Bytes } from "./types.js" */
/** @typedef {{ type: string, text: string, items?: Value[], fields?: Field[] }} Value */
/** @typedef {[string, Value]} Field */
/** @typedef {{ properties: [string, string][], headers: Field[] }} Envelope */

const VERSION = 0;
const MAX_DEPTH = 32;
/** A message's properties fit into a frame of 128 KiB, before the broker adds `x-death`. */
const MAX_BYTES = 256 << 10;
/** In the order of their flags, from the highest bit on. */
const PROPERTIES = [
  "content-type", "content-encoding", "headers", "delivery-mode", "priority", "correlation-id", "reply-to", "expiration", "message-id", "timestamp", "type", "user-id",
  "app-id", "cluster-id",
];
/** @type {Record<string, [bits: number, isSigned: boolean]>} */
const INTEGERS = { b: [8, true], B: [8, false], s: [16, true], u: [16, false], I: [32, true], i: [32, false], l: [64, true], L: [64, true] };
const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

class Reader {
  /** @param {Uint8Array} bytes */
  constructor(bytes) {
    this.rest = bytes;
  }

  /** @param {number} length */
  take(length) {
    if (length > this.rest.length) throw new RangeError("a field is truncated");
    const taken = this.rest.subarray(0, length);
    this.rest = this.rest.subarray(length);
    return taken;
  }

  /** @param {number} width In bytes. */
  unsigned(width) {
    return this.take(width).reduce((number, byte) => (number << 8n) | BigInt(byte), 0n);
  }

  /** The bytes that follow their length. @param {number} width That of the length. */
  sized(width) {
    return this.take(Number(this.unsigned(width)));
  }

  /** The entries of a table or an array. @template T @param {(input: Reader) => T} readEntry */
  entries(readEntry) {
    const input = new Reader(this.sized(4));
    const entries = [];
    while (input.rest.length) entries.push(readEntry(input));
    return entries;
  }
}

/** A string need not be UTF-8. @param {Uint8Array} bytes @returns {Value} */
function string(bytes) {
  try {
    return { type: "string", text: UTF8.decode(bytes) };
  } catch {
    return { type: "bytes", text: hex(bytes) };
  }
}

/** Some clients send milliseconds or less, which would make a date after the year 9999. @param {bigint} seconds */
const time = (seconds) => (seconds < 253_402_300_800n ? dateTime(Number(seconds) * 1000) : String(seconds));

/** The fewest digits that identify a 32-bit float. @param {number} number */
const float = (number) => String([6, 7, 8, 9].map((digits) => Number(number.toPrecision(digits))).find((it) => Math.fround(it) === number) ?? number);

/** @param {number} scale @param {bigint} number */
function decimal(scale, number) {
  const digits = String(number < 0 ? -number : number).padStart(scale + 1, "0");
  return scale ? `${number < 0 ? "-" : ""}${digits.slice(0, -scale)}.${digits.slice(-scale)}` : String(number);
}

/** @param {Value} value */
const nested = ({ type, text }) => (type === "string" ? JSON.stringify(text) : text);

/** @param {Reader} input @param {number} depth @returns {Field[]} */
const readTable = (input, depth) => input.entries((it) => [string(it.sized(1)).text, readValue(it, depth)]);

/** @param {Reader} input @param {number} depth @returns {Value} */
function readValue(input, depth) {
  if (depth > MAX_DEPTH) throw new RangeError("tables and arrays are nested too deep");
  const tag = String.fromCharCode(input.take(1)[0]);
  const view = (/** @type {number} */ width) => new DataView(input.take(width).slice().buffer);
  switch (tag) {
    case "t": return { type: "boolean", text: String(input.unsigned(1) !== 0n) };
    case "f": return { type: "float", text: float(view(4).getFloat32(0)) };
    case "d": return { type: "double", text: String(view(8).getFloat64(0)) };
    case "D": return { type: "decimal", text: decimal(input.take(1)[0], BigInt.asIntN(32, input.unsigned(4))) };
    case "S": return string(input.sized(4));
    case "x": return { type: "bytes", text: hex(input.sized(4)) };
    case "T": return { type: "timestamp", text: time(input.unsigned(8)) };
    case "V": return { type: "void", text: "null" };
    case "A": {
      const items = input.entries((it) => readValue(it, depth + 1));
      return { type: "array", text: `[${items.map(nested).join(", ")}]`, items };
    }
    case "F": {
      const fields = readTable(input, depth + 1);
      return { type: "table", text: `{${fields.map(([name, it]) => `${name}: ${nested(it)}`).join(", ")}}`, fields };
    }
  }
  if (!INTEGERS[tag]) throw new RangeError("a field has an unknown type");
  const [bits, isSigned] = INTEGERS[tag];
  const number = input.unsigned(bits / 8);
  return { type: `${isSigned ? "int" : "uint"}${bits}`, text: String(isSigned ? BigInt.asIntN(bits, number) : number) };
}

/** @param {Reader} input @param {string} name */
function readProperty(input, name) {
  if (name === "timestamp") return time(input.unsigned(8));
  if (name === "priority") return String(input.unsigned(1));
  if (name !== "delivery-mode") return string(input.sized(1)).text;
  const [mode] = input.take(1);
  return { 1: "1 (transient)", 2: "2 (persistent)" }[mode] ?? String(mode);
}

/** @param {Bytes} header @returns {Envelope | null} Null if the header is malformed, or of an unknown version. */
export function decodeEnvelope(header) {
  const input = new Reader(toArray(header ?? ""));
  try {
    if (input.rest.length > MAX_BYTES || input.take(1)[0] !== VERSION) return null;
    /** @type {Envelope} */
    const envelope = { properties: [["exchange", UTF8.decode(input.sized(1)) || "(default)"]], headers: [] };
    const flags = Number(input.unsigned(2));
    for (const name of PROPERTIES.filter((_, at) => flags & (0x8000 >> at))) {
      if (name === "headers") envelope.headers = readTable(input, 0);
      else envelope.properties.push([name, readProperty(input, name)]);
    }
    return flags & 0b11 || input.rest.length ? null : envelope;
  } catch {
    return null;
  }
}
