// The records of a topic: browsing, a filter, the live tail, and sending one.

import { api, field, fold, form, h, link, path, reload, row, styled, table } from "./parts.js";

const MOST_ROWS = 200;
const MOST_CHARACTERS = 65536;

/** Bytes as text: hexadecimal where they are no UTF-8, and with characters spelled out that would hide or reorder others. */
function text(bytes, most) {
  if (bytes === null) return "null";
  const hex = (character, digits) => character.charCodeAt(0).toString(16).padStart(digits, "0");
  const whole = typeof bytes === "string" ? bytes : `0x${[...atob(bytes.base64).slice(0, most)].map((it) => hex(it, 2)).join("")}`;
  const visible = whole.slice(0, most).replace(/[\0-\x08\x0b-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g, (it) => `\\u${hex(it, 4)}`);
  return whole.length > most ? `${visible}…` : visible;
}

/** JSON is indented only where that changes nothing else, such as the digits of a long number. */
function indented(value) {
  try {
    const parsed = JSON.parse(value);
    return value.length < MOST_CHARACTERS && JSON.stringify(parsed) === value ? JSON.stringify(parsed, null, 2) : value;
  } catch {
    return value;
  }
}

export const bytes = (it, most = 80) => h("code", { class: it === null ? "faint" : null }, text(it, most));

export function value(record) {
  const toggle = ({ target }) => {
    const lines = [["key", record.key], ...record.headers].map((pair) => pair.map((it) => text(it, 1000)).join(": "));
    const whole = text(indented(record.value), MOST_CHARACTERS);
    if (target.children.length === 1) target.append(h("pre", {}, whole), h("pre", { class: "faint" }, lines.join("\n")));
  };
  return h("details", { toggle }, h("summary", {}, bytes(record.value === "" ? '""' : record.value, 160)));
}

export const time = ({ timestamp }) => h("time", {}, new Date(timestamp).toJSON()?.replace("T", " ").slice(0, -1) ?? `${timestamp}`);
export const newestFirst = (one, other) => other.timestamp - one.timestamp || other.offset - one.offset;

const columns = { "Time (UTC)": time, "#Partition": (it) => it.partition, "#Offset": (it) => it.offset, Key: (it) => bytes(it.key), Value: value };
const search = (values) => new URLSearchParams(Object.entries(values).filter(([, it]) => it));

/** The place from which about so many of the newest records are read. */
export async function newest(topic, count) {
  const { partitions } = await api(path`topics/${topic}`);
  return `-${Math.max(1, Math.floor(count / Math.max(1, partitions.filter((it) => it.end > it.start).length)))}`;
}

async function browse(topic, { offset, partition, filter }) {
  const from = offset || (filter ? "start" : await newest(topic, MOST_ROWS / 2));
  const { records, next } = await api(`${path`topics/${topic}/records`}?${search({ offset: from, partition, filter, limit: MOST_ROWS })}`);
  records.sort(newestFirst);
  return [
    table(columns, offset || filter ? records.reverse() : records, filter ? "No record so far has this text." : "No records here."),
    link(`${path`topics/${topic}/records`}?${search({ offset: next, partition, filter })}`, "Read on"),
  ];
}

/** Shows records as they come. It draws a few times a second, however many that are. */
function tail(topic, { offset, partition, filter }, signal) {
  const source = new EventSource(`${path`v1/topics/${topic}/tail`}?${search({ offset, partition, filter })}`);
  const [shown, state, counter] = [table(columns, []), h("span", { role: "status" }, "Connecting"), h("span", {})];
  let [arrived, count, isPaused] = [[], 0, false];
  const say = (style, words) => state.replaceChildren(styled(style, words));
  // A stream opens without a leader, too, so only a record shows that a failure is over.
  let failure;
  const sayLive = () => (failure ? say("bad", `Trying again. ${failure}`) : say("good", "Live"));
  source.onopen = sayLive;
  source.onerror = () => say("bad", source.readyState === source.CLOSED ? "Refused; Show says why" : `Connecting again. ${failure ?? ""}`);
  source.addEventListener("failure", ({ data }) => (failure = JSON.parse(data).message));
  source.onmessage = ({ data }) => {
    if (failure) {
      failure = undefined;
      sayLive();
    }
    count += 1;
    if (arrived.push(data) > MOST_ROWS) arrived.shift();
  };
  const timer = setInterval(() => {
    counter.textContent = ` · ${count.toLocaleString("en")} received `;
    if (isPaused) return;
    const body = shown.querySelector("tbody");
    body.prepend(...arrived.splice(0).reverse().map((data) => row(columns, JSON.parse(data))));
    while (body.children.length > MOST_ROWS) body.lastChild.remove();
  }, 250);
  signal.addEventListener("abort", () => {
    source.close();
    clearInterval(timer);
  });
  const click = ({ target }) => {
    isPaused = !isPaused;
    target.textContent = isPaused ? "Resume" : "Pause";
  };
  return [h("p", {}, state, counter, h("button", { type: "button", click }, "Pause")), shown];
}

export async function recordsView({ name, query, signal }) {
  const here = path`topics/${name}/records`;
  const fields = [
    field("Filter", "filter", { type: "search", value: query.filter, placeholder: "any text" }),
    field("From", "offset", { value: query.offset, placeholder: "start, 120, -5, @-1h" }),
    field("Partition", "partition", { type: "number", min: 0, value: query.partition, placeholder: "all" }),
  ];
  const go = (values) => {
    history.pushState(null, "", `#/${here}?${search(values)}`);
    reload();
  };
  const found = () => browse(name, query).catch((error) => [h("p", { class: "bad", role: "alert" }, error.message)]);
  const place = h("div", {}, query.live ? tail(name, query, signal) : await found());
  const send = async ({ key, value }) => {
    const [{ partition, offset }] = (await api(here, "POST", { records: [{ key: key || null, value }] })).offsets;
    if (!query.live) place.replaceChildren(...(await found()));
    return `Stored in partition ${partition} at offset ${offset}.`;
  };
  return [
    form(fields, "Show", go, h("button", { name: "live", value: "1" }, "Live tail")),
    fold("Send a record", form([field("Key", "key"), field("Value", "value", {}, "textarea")], "Send", send)),
    place,
  ];
}
