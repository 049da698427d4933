// A topic's Records tab: browse, filter, live tail and produce.

import { api, collapsible, field, form, h, link, path, reload, row, styled, table } from "./parts.js";

const MAX_ROWS = 200;
const MAX_CHARACTERS = 65536;

/** Formats bytes for display: hexadecimal if not UTF-8, with control and bidirectional characters escaped. */
function text(bytes, limit) {
  if (bytes === null) return "null";
  const hex = (character, digits) => character.charCodeAt(0).toString(16).padStart(digits, "0");
  const full = typeof bytes === "string" ? bytes : `0x${[...atob(bytes.base64).slice(0, limit)].map((it) => hex(it, 2)).join("")}`;
  const visible = full.slice(0, limit).replace(/[\0-\x08\x0b-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g, (it) => `\\u${hex(it, 4)}`);
  return full.length > limit ? `${visible}…` : visible;
}

/** Pretty-prints JSON only if it round-trips exactly; a large number, for example, would lose digits. */
function indented(value) {
  try {
    const parsed = JSON.parse(value);
    return value.length < MAX_CHARACTERS && JSON.stringify(parsed) === value ? JSON.stringify(parsed, null, 2) : value;
  } catch {
    return value;
  }
}

export const bytes = (it, limit = 80) => h("code", { class: it === null ? "faint" : null }, text(it, limit));

export function value(record) {
  const toggle = ({ target }) => {
    const lines = [["key", record.key], ...record.headers].map((pair) => pair.map((it) => text(it, 1000)).join(": "));
    const full = text(indented(record.value), MAX_CHARACTERS);
    if (target.children.length === 1) target.append(h("pre", {}, full), h("pre", { class: "faint" }, lines.join("\n")));
  };
  return h("details", { toggle }, h("summary", {}, bytes(record.value === "" ? '""' : record.value, 160)));
}

export const time = ({ timestamp }) => h("time", {}, new Date(timestamp).toJSON()?.replace("T", " ").slice(0, -1) ?? `${timestamp}`);
export const newestFirst = (one, other) => other.timestamp - one.timestamp || other.offset - one.offset;

const columns = { "Time (UTC)": time, "#Partition": (it) => it.partition, "#Offset": (it) => it.offset, Key: (it) => bytes(it.key), Value: value };
const search = (values) => new URLSearchParams(Object.entries(values).filter(([, it]) => it));

/** Returns an offset expression that selects about `count` of the latest records. */
export async function recentOffset(topic, count) {
  const { partitions } = await api(path`topics/${topic}`);
  return `-${Math.max(1, Math.floor(count / Math.max(1, partitions.filter((it) => it.end > it.start).length)))}`;
}

async function browse(topic, { offset, partition, filter }) {
  const from = offset || (filter ? "start" : await recentOffset(topic, MAX_ROWS / 2));
  const { records, next } = await api(`${path`topics/${topic}/records`}?${search({ offset: from, partition, filter, limit: MAX_ROWS })}`);
  records.sort(newestFirst);
  return [
    table(columns, offset || filter ? records.reverse() : records, filter ? "No matches in the records scanned." : "No records."),
    link(`${path`topics/${topic}/records`}?${search({ offset: next, partition, filter })}`, "Next page"),
  ];
}

/** Streams new records. Renders four times a second, regardless of the record rate. */
function tail(topic, { offset, partition, filter }, signal) {
  const source = new EventSource(`${path`v1/topics/${topic}/tail`}?${search({ offset, partition, filter })}`);
  const [recordTable, state, counter] = [table(columns, []), h("span", { role: "status" }, "Connecting"), h("span", {})];
  let [pending, count, isPaused] = [[], 0, false];
  const setStatus = (style, message) => state.replaceChildren(styled(style, message));
  // The stream opens even if a partition has no leader, so only a record proves recovery.
  let failure;
  const showConnected = () => (failure ? setStatus("bad", `Retrying. ${failure}`) : setStatus("good", "Live"));
  source.onopen = showConnected;
  source.onerror = () => setStatus("bad", source.readyState === source.CLOSED ? "Request rejected; select Show for details" : `Reconnecting. ${failure ?? ""}`);
  source.addEventListener("failure", ({ data }) => (failure = JSON.parse(data).message));
  source.onmessage = ({ data }) => {
    if (failure) {
      failure = undefined;
      showConnected();
    }
    count += 1;
    if (pending.push(data) > MAX_ROWS) pending.shift();
  };
  const timer = setInterval(() => {
    counter.textContent = ` · ${count.toLocaleString("en")} received `;
    if (isPaused) return;
    const body = recordTable.querySelector("tbody");
    body.prepend(...pending.splice(0).reverse().map((data) => row(columns, JSON.parse(data))));
    while (body.children.length > MAX_ROWS) body.lastChild.remove();
  }, 250);
  signal.addEventListener("abort", () => {
    source.close();
    clearInterval(timer);
  });
  const click = ({ target }) => {
    isPaused = !isPaused;
    target.textContent = isPaused ? "Resume" : "Pause";
  };
  return [h("p", {}, state, counter, h("button", { type: "button", click }, "Pause")), recordTable];
}

export async function recordsView({ name, query, signal }) {
  const recordsPath = path`topics/${name}/records`;
  const fields = [
    field("Filter", "filter", { type: "search", value: query.filter, placeholder: "any text" }),
    field("From", "offset", { value: query.offset, placeholder: "start, 120, -5, @-1h" }),
    field("Partition", "partition", { type: "number", min: 0, value: query.partition, placeholder: "all" }),
  ];
  const navigate = (values) => {
    history.pushState(null, "", `#/${recordsPath}?${search(values)}`);
    reload();
  };
  const loadRecords = () => browse(name, query).catch((error) => [h("p", { class: "bad", role: "alert" }, error.message)]);
  const container = h("div", {}, query.live ? tail(name, query, signal) : await loadRecords());
  const send = async ({ key, value }) => {
    const [{ partition, offset }] = (await api(recordsPath, "POST", { records: [{ key: key || null, value }] })).offsets;
    if (!query.live) container.replaceChildren(...(await loadRecords()));
    return `Produced to partition ${partition} at offset ${offset}.`;
  };
  return [
    form(fields, "Show", navigate, h("button", { name: "live", value: "1" }, "Live tail")),
    collapsible("Produce a record", form([field("Key", "key"), field("Value", "value", {}, "textarea")], "Produce", send)),
    container,
  ];
}
