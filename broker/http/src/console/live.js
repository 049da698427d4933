// Keeps a part of the page current, and shows its loading, denied, failed and stale states.

import { ApiError, now } from "./api.js";
import { empty, h, notice, update } from "./dom.js";
import { capitalized, clock, printable } from "./format.js";

/** @import { Child } from "./types.js" */

/** The brokers' sampling interval, and the time within it at which a new sample is complete. */
const STEP_MS = 2000;
const SAMPLE_READY_MS = 400;
/** Data counts as stale if its refresh takes longer than this. */
const STALE_MS = 8000;

/** @param {unknown} error */
export function messageOf(error) {
  const text = printable(error instanceof Error ? error.message : String(error));
  const resource = error instanceof ApiError && /^(\w+)_AUTHORIZATION_FAILED$/.exec(error.code)?.[1].toLowerCase();
  // Unless the broker names the missing permission, its message only repeats the code.
  if (resource && text.endsWith("authorization failed")) return `No ACL allows you this operation on the ${resource}.`;
  return capitalized(/[.?]$/.test(text) ? text : `${text}.`);
}

/** What stands in place of content that could not be loaded. @param {unknown} error */
export function failure(error) {
  const status = error instanceof ApiError ? error.status : 0;
  if (status === 403) return h("div", { class: "card" }, empty("Access denied", messageOf(error)));
  return h("div", { class: "card", role: "alert" }, empty(status === 404 ? "Not found" : "This could not be loaded", messageOf(error)));
}

/**
 * Calls `load` now, after each sample and after each change, and shows its result with `render`, until `signal` aborts.
 * It calls less often if `load` is slow, and not at all while the tab is hidden.
 * @template T @param {AbortSignal} signal @param {(signal: AbortSignal) => Promise<T>} load @param {(data: T) => Child} render
 */
export function live(signal, load, render) {
  const [status, content] = [h("div", { role: "status" }), h("div", { class: "stack" }, h("div", { class: "card loading" }, "Loading…"))];
  const element = h("div", { class: "live", "aria-busy": "true" }, status, content);
  /** @type {{ data: T, at: number } | undefined} */
  let shown;
  let [timer, round] = [0, new AbortController()];

  /** @param {string} reason */
  const markStale = (reason) => {
    content.classList.toggle("stale", Boolean(shown && reason));
    update(status, shown && reason && notice("warn", h("strong", {}, `Not updated since ${clock(shown.at)}.`), ` ${reason}`));
  };
  const redraw = () => shown && update(content, render(shown.data));

  async function refresh() {
    clearTimeout(timer);
    round.abort();
    if (signal.aborted || (document.hidden && shown)) return;
    round = new AbortController();
    const [began, own] = [performance.now(), AbortSignal.any([signal, round.signal])];
    timer = setTimeout(markStale, shown && now() - shown.at > 2 * STALE_MS ? 300 : STALE_MS, "The broker is slow to respond.");
    try {
      const data = await load(own);
      if (own.aborted) return;
      shown = { data, at: now() };
      markStale("");
      redraw();
    } catch (error) {
      if (own.aborted) return;
      if (error instanceof ApiError && error.status >= 400 && error.status < 429) shown = undefined;
      markStale(messageOf(error));
      if (!shown) update(content, failure(error));
    }
    element.ariaBusy = "false";
    clearTimeout(timer);
    const pause = Math.min(2 * STEP_MS, Math.max(STEP_MS / 4, 10 * (performance.now() - began)));
    timer = setTimeout(refresh, pause + STEP_MS - ((now() + pause - SAMPLE_READY_MS) % STEP_MS));
  }

  addEventListener("changed", refresh, { signal });
  document.addEventListener("visibilitychange", refresh, { signal });
  signal.addEventListener("abort", () => clearTimeout(timer));
  void refresh();
  return { element, refresh, redraw };
}
