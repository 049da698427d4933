// Downloads records as JSON lines or CSV.

import { read } from "./api.js";
import { download, toText } from "./bytes.js";
import { ask, choice } from "./dialog.js";
import { h, path } from "./dom.js";
import { count, plural } from "./format.js";
import { NONE_UNDECIDED, scan, withUndecided } from "./pager.js";
import { isDecoded, stored, whole } from "./record.js";

/** @import { PartitionName, Request, Source, Undecided } from "./pager.js" */
/** @import { LogRecord, Records } from "./types.js" */

/** The limits of one export, which the browser holds in memory. */
const [MAX_RECORDS, MAX_CHARACTERS] = [100_000, 200e6];
const BATCH = 500;

/** The format of `alluvium consume --jsonl`, which `produce --jsonl` reads. @param {LogRecord} record */
const jsonLine = ({ topic, partition, offset, timestamp, key, value, headers }) => `${JSON.stringify({ topic, partition, offset, timestamp, key, value, headers })}\n`;

/** Like `jsonLine`, with decoded keys and values as JSON. Their text is kept, because parsing it could round numbers. @param {LogRecord} record */
function typedLine({ topic, partition, offset, timestamp, key, value, headers, key_schema_id, value_schema_id }) {
  /** @param {LogRecord["value"]} bytes @param {unknown} schema */
  const part = (bytes, schema) => (schema !== undefined && typeof bytes === "string" ? bytes.replace(/[\r\n]/g, " ") : JSON.stringify(bytes));
  const place = JSON.stringify({ topic, partition, offset, timestamp: new Date(timestamp) }).slice(0, -1);
  return `${place},"key":${part(key, key_schema_id)},"value":${part(value, value_schema_id)},"headers":${JSON.stringify(headers)}}\n`;
}

/** Quotes a cell. An apostrophe keeps a spreadsheet from running text as a formula. @param {string} text */
const cell = (text) => `"${(/^\s*[=+\-@]/.test(text) && Number.isNaN(Number(text)) ? `'${text}` : text).replaceAll('"', '""')}"`;

/** @param {LogRecord} record */
const csvLine = ({ partition, offset, timestamp, key, value, headers, transaction }) =>
  `${[partition, offset, new Date(timestamp).toJSON(), ...[toText(key), toText(value), JSON.stringify(headers)].map(cell), transaction].join(",")}\r\n`;

/** @param {LogRecord} record */
const csvLineWithTopic = (record) => `${cell(record.topic)},${csvLine(record)}`;

/** @param {{ unavailable: PartitionName[] }} page */
function requireComplete({ unavailable }) {
  if (unavailable.length) throw new Error(`Partition ${unavailable[0]} could not be read, so the export would be incomplete.`);
}

/** Yields all results of a search, a batch at a time. @param {Source[]} sources @param {Request} request @param {AbortSignal} signal */
async function* results(sources, request, signal) {
  for (const source of sources) {
    for (let [from, remaining] = [request.from, 1]; remaining > 0; ) {
      for await (const page of scan(source, { ...request, from }, BATCH, signal)) {
        requireComplete(page);
        [from, remaining] = [page.next, page.remaining];
        if (!remaining || page.records.length >= BATCH) yield page;
      }
    }
  }
}

/**
 * Reads decoded records again, as they are stored or with `typed` JSON, in one request for those that are near each
 * other. Truncated records may be large, and are left to be read one at a time.
 * @param {LogRecord[]} records @param {boolean} typed @param {AbortSignal} signal
 */
async function reread(records, typed, signal) {
  /** @type {Map<LogRecord, LogRecord>} */
  const originals = new Map();
  const wanted = records.filter((it) => isDecoded(it) && !it.truncated).sort((a, b) => a.offset - b.offset);
  for (const first of wanted) {
    if (originals.has(first)) continue;
    const { topic, partition, offset } = first;
    const near = new Map(wanted.filter((it) => it.topic === topic && it.partition === partition && offset <= it.offset && it.offset < offset + BATCH).map((it) => [it.offset, it]));
    const limit = Math.max(...near.keys()) - offset + 1;
    for (const found of /** @type {Records} */ (await read(path`topics/${topic}/records?partition=${partition}&offset=${offset}&limit=${limit}&decode=${String(typed)}&typed=${String(typed)}&isolation=read_uncommitted`, { signal })).records) {
      const record = near.get(found.offset);
      if (record) originals.set(record, { ...record, key_schema_id: undefined, value_schema_id: undefined, ...found });
    }
  }
  return records.map((it) => originals.get(it) ?? it);
}

/**
 * @param {string} name The topic, or the topics and patterns as they were typed. @param {Source} source @param {Request} request
 * @param {{ records: LogRecord[], unavailable: PartitionName[], undecided: Undecided }} shown
 */
export function exportRecords(name, source, request, shown) {
  const isOneTopic = typeof source === "string";
  const [progress, closed] = [h("p", { class: "faint", role: "status" }), new AbortController()];
  const content = [
    choice("Records", "scope", { page: `This page (${plural(shown.records.length, "record")})`, all: `All results, up to ${count(MAX_RECORDS)}` }),
    choice("Format", "format", { jsonl: "JSON lines, which alluvium produce --jsonl reads", csv: "CSV for spreadsheets" }),
    shown.records.some(isDecoded) && choice("Keys and values with a schema", "encoding", { stored: "The stored bytes", typed: "JSON with dates and numbers, for jq or DuckDB", decoded: "Decoded to JSON text, without the schema ID" }),
    progress,
  ];
  const element = ask(`Export from ${name}`, content, "Export", async ({ scope, format, encoding }) => {
    if (scope === "page") requireComplete(shown);
    // One topic follows the other, because merging them reads records more than once.
    const sources = isOneTopic ? [source] : (await source(closed.signal)).map((topic) => async () => [topic]);
    const lines = format === "csv" ? [`\ufeff${isOneTopic ? "" : "topic,"}partition,offset,time,key,value,headers,transaction\r\n`] : [];
    let [exported, omitted, characters, isCut] = [0, 0, 0, false];
    let undecided = NONE_UNDECIDED;
    const typed = encoding === "typed";
    const lineOf = format === "csv" ? (isOneTopic ? csvLine : csvLineWithTopic) : typed ? typedLine : jsonLine;
    for await (const page of scope === "all" ? results(sources, request, closed.signal) : [shown]) {
      undecided = withUndecided(undecided, page.undecided);
      for (const record of encoding === "decoded" ? page.records : await reread(page.records, typed, closed.signal)) {
        closed.signal.throwIfAborted();
        isCut = exported === MAX_RECORDS || characters > MAX_CHARACTERS;
        if (isCut) break;
        // JSON lines have no place for the mark, so producing them again would commit a record that is or may be aborted.
        if (format === "jsonl" && record.transaction && record.transaction !== "committed" && ++omitted) continue;
        const line = lineOf(await (typed || encoding === "decoded" ? whole(record, typed) : stored(record)));
        lines.push(line);
        [exported, characters] = [exported + 1, characters + line.length];
      }
      progress.textContent = `${plural(exported, "record")} so far`;
      if (isCut) break;
    }
    download(`${isOneTopic ? name : "records"}.${format}`, lines);
    const [first] = undecided.records;
    const incomplete = first && `. The export is incomplete: it leaves out ${plural(undecided.count, "record")} that may match, such as offset ${first.offset} of partition ${first.partition}`;
    const notes = [omitted > 0 && `, without ${count(omitted)} from aborted or pending transactions`, incomplete, isCut && ". That is the limit: use alluvium consume for the rest"];
    return `Exported ${plural(exported, "record")}${notes.filter(Boolean).join("")}.`;
  });
  element.addEventListener("close", () => closed.abort());
}
