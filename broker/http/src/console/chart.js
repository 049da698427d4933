// Line charts and sparklines, as SVG. An interval without a measurement is a gap in the line.

import { options } from "./dialog.js";
import { card, h, replace, span, svg } from "./dom.js";
import { amount, byteRate, clock, NONE, short, size } from "./format.js";
import { remember } from "./route.js";

/** @import { Child, History, Page, Series, TrafficSeries } from "./types.js" */
/** @typedef {{ name: string, values: Series }} Line */
/** @typedef {{ time: number, text: string, tone: string }} Mark */

const [WIDTH, HEIGHT] = [600, 100];
/** A young cluster's chart shows at least this many intervals. */
const MIN_POINTS = 15;
const SPLIT_RATIO = 8;
const WINDOWS = { "5m": "Last 5 minutes", "15m": "Last 15 minutes", "1h": "Last hour" };

/** @param {Page} page */
export const windowOf = ({ query }) => (Object.hasOwn(WINDOWS, query.window ?? "") ? query.window : "5m");

/** @param {Page} page */
export function windowChoice(page) {
  const change = (/** @type {{ target: HTMLSelectElement }} */ { target }) => {
    remember(page, { window: target.value });
    dispatchEvent(new Event("changed"));
  };
  return h("select", { "aria-label": "Time range", change }, options(WINDOWS, windowOf(page)));
}

/** The latest value, unless the series ends in a gap. @param {Series | undefined} values */
export const latest = (values) => values?.slice(-3).findLast((it) => it !== null);

/** The index at which a chart of `history` begins: its first measurement. @param {History} history */
function firstIndex({ total: { records_in: values } }) {
  return Math.max(0, Math.min(values.findIndex((it) => it !== null), values.length - MIN_POINTS));
}

/** Rounds up to a number whose half is round too. @param {number} value */
function ceiling(value) {
  const unit = 10 ** Math.floor(Math.log10(value));
  return ([1, 2, 3, 4, 6, 8].find((it) => it * unit >= value) ?? 10) * unit;
}

/** Returns the path of the line, and that of the area below it. @param {Series} values @param {number} top */
function paths(values, top) {
  const x = (/** @type {number} */ at) => ((at * WIDTH) / Math.max(1, values.length - 1)).toFixed(1);
  let [line, area] = ["", ""];
  values.forEach((value, at) => {
    if (value === null) return;
    const [point, begins, ends] = [`${x(at)} ${(HEIGHT - (value / top) * HEIGHT).toFixed(1)}`, values[at - 1] == null, values[at + 1] == null];
    line += begins ? `M${point}h0` : `L${point}`;
    area += `${begins ? `M${x(at)} ${HEIGHT}` : ""}L${point}${ends ? `V${HEIGHT}Z` : ""}`;
  });
  return [line, area];
}

/** @param {Series} values */
const maximum = (values) => Math.max(0, ...values.map((it) => it ?? 0));

/** @param {History | undefined} history @param {Series | undefined} all @param {string} [tone] */
export function sparkline(history, all, tone = "") {
  if (!history || !all) return span("faint", NONE);
  const values = all.slice(firstIndex(history));
  const [line, area] = paths(values, maximum(values) * 1.15 || 1);
  const attributes = { class: `sparkline ${tone}`, viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" };
  return svg("svg", attributes, svg("path", { class: "area", d: area }), svg("path", { class: "line", d: line }));
}

const tooltip = document.body.appendChild(h("div", { class: "tooltip", hidden: true, "aria-hidden": "true" }));
addEventListener("hashchange", () => (tooltip.hidden = true));

/**
 * @param {object} chart
 * @param {string} chart.title
 * @param {Child} chart.headline
 * @param {History} chart.history
 * @param {Line[]} chart.lines
 * @param {(value: number | null | undefined) => string} chart.format
 * @param {(value: number) => string} [chart.axis]
 * @param {boolean} [chart.maySplit] Whether the second line gets a scale of its own if it would flatten the first.
 * @param {Mark[]} [chart.marks]
 * @param {string} [chart.none] What to say if no line has a value.
 */
export function chart({ title, headline, history, lines: whole, format, axis = format, maySplit, marks = [], none = "No measurements yet" }) {
  const first = firstIndex(history);
  const lines = whole.map(({ name, values }) => ({ name, values: values.slice(first) }));
  const [points, step] = [history.total.records_in.length - first, history.step_ms];
  const [start, length] = [history.start_ms + (first + 1) * step, (points - 1) * step];
  const peak = maximum(lines.flatMap((it) => it.values));
  const firstPeak = maximum(lines[0]?.values ?? []);
  const isSplit = maySplit && firstPeak > 0 && peak > SPLIT_RATIO * firstPeak;
  const [top, hasData] = [peak ? ceiling(peak) : 2, lines.some((it) => it.values.some((value) => value !== null))];
  const firstTop = isSplit ? ceiling(firstPeak * 1.2) : top;
  /** @param {number} top @param {string} color */
  const scale = (top, color) => h("div", { class: `y ${color}`, "aria-hidden": "true" }, [top, top / 2, 0].map((it) => span("", it && peak ? axis(it) : it ? " " : "0")));
  const swatch = (/** @type {number} */ at) => h("i", { class: `swatch color-${at}` });

  /** @param {PointerEvent & { currentTarget: Element }} event */
  const pointermove = ({ currentTarget, clientX, clientY }) => {
    const box = currentTarget.getBoundingClientRect();
    const at = Math.max(0, Math.min(points - 1, Math.round(((clientX - box.left) / box.width) * (points - 1))));
    const near = marks.filter((it) => Math.abs(it.time - start - at * step) <= Math.max(step, length / 50));
    replace(tooltip, [
      h("strong", {}, clock(start + at * step)),
      lines.map((it, color) => h("div", {}, swatch(color), `${it.name} `, h("strong", {}, format(it.values[at])))),
      near.slice(0, 3).map((it) => h("div", { class: "faint" }, it.text)),
    ]);
    tooltip.hidden = !hasData;
    tooltip.style.left = `${Math.max(0, Math.min(clientX + 14, innerWidth - tooltip.offsetWidth - 20))}px`;
    tooltip.style.top = `${clientY + 14}px`;
  };
  const described = lines.map((it) => `${it.name}: now ${format(latest(it.values))}, at most ${format(maximum(it.values))}`).join("; ");
  const plot = svg(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img", "aria-label": `${title}. ${described}`, pointermove, pointerleave: () => (tooltip.hidden = true) },
    svg("path", { class: "grid", d: [0, HEIGHT / 2, HEIGHT].map((y) => `M0 ${y}H${WIDTH}`).join("") }),
    marks.filter((it) => hasData && it.time >= start).map((it) =>
      svg("path", { class: `mark ${it.tone}`, d: `M${Math.min(WIDTH, ((it.time - start) / length) * WIDTH).toFixed(1)} 0V${HEIGHT}` })),
    lines.map(({ values }, color) => {
      const [line, area] = paths(values, color ? top : firstTop);
      return svg("g", { class: `color-${color}` }, color === 0 && svg("path", { class: "area", d: area }), svg("path", { class: "line", d: line }));
    }).reverse(),
  );
  return card(
    title,
    null,
    h("p", { class: "headline" }, headline),
    h("div", { class: "chart" },
      scale(firstTop, isSplit ? "color-0" : ""),
      h("div", { class: "plot" }, plot, !hasData && span("faint", none)),
      isSplit && scale(top, "color-1"),
      h("div", { class: "x", "aria-hidden": "true" }, [0, 0.5, 1].map((it) => span("", clock(start + it * length, length < 600_000))))),
    h("div", { class: "legend" }, hasData && lines.map((it, color) => span("", swatch(color), it.name, isSplit && (color ? " (right axis)" : " (left axis)")))),
  );
}

/** A headline of figures, each followed by its word. @param {[string, string][]} parts */
export const headline = (...parts) => parts.map(([figure, word]) => span("", figure, h("small", {}, ` ${word}`)));

/** The charts of records and bytes per second. @param {History} history @param {TrafficSeries | undefined} traffic @param {Mark[]} marks */
export function trafficCharts(history, traffic, marks) {
  /** @param {string} title @param {Series} into @param {Series} out @param {typeof size} format @param {typeof size} axis */
  const both = (title, into, out, format, axis) => {
    const lines = [{ name: "in", values: into }, { name: "out", values: out }];
    return chart({ title, history, lines, format, axis, marks, maySplit: true, headline: headline([format(latest(into)), "in"], [format(latest(out)), "out"]) });
  };
  return [
    both("Records per second", traffic?.records_in ?? [], traffic?.records_out ?? [], amount, short),
    both("Throughput", traffic?.bytes_in ?? [], traffic?.bytes_out ?? [], byteRate, size),
  ];
}
