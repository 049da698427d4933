// Calls the HTTP API, and continues with another broker if the current one fails.

import { accessToken, forgetTokens, isSignedOn } from "./sign-on.js";

/** @import { Cluster } from "./types.js" */

const CREDENTIALS = "alluvium.authorization";
/** The status of the cluster is always quick, so a broker that does not return it within this time has failed. */
const STATUS_TIMEOUT_MS = 5000;
const PROBE_TIMEOUT_MS = 2000;
/** The number of partitions in the map of replicas. */
const MAPPED_PARTITIONS = 96;
const STATUS = `stats/cluster?partitions=${MAPPED_PARTITIONS}`;

/** The other brokers that the page's content security policy allows: those that were known when it loaded. */
const ALLOWED = new Set(document.querySelector("meta[name=brokers]")?.getAttribute("content")?.split(" "));

/** Whether the cluster has a broker that only a newly loaded page could use. */
let hasNewBroker = false;
/** The brokers' base URLs. The first is the address of this page. */
let bases = [""];
let base = "";
/** Aborts the reads that wait for the current broker. */
let connection = new AbortController();

export class ApiError extends Error {
  /** @param {string} message @param {number} status 0 if no broker responded. @param {string} [code] */
  constructor(message, status, code = "") {
    super(message);
    this.status = status;
    this.code = code;
  }
}

export const hasCredentials = () => sessionStorage.getItem(CREDENTIALS) !== null || isSignedOn();

/** Stores the Authorization header for this tab, or removes it. That ends single sign-on. @param {string | null} header */
export function setCredentials(header) {
  forgetTokens();
  if (header === null) sessionStorage.removeItem(CREDENTIALS);
  else sessionStorage.setItem(CREDENTIALS, header);
  latest = undefined;
}

/** The URL of the broker in use, or the empty string for the one that served this page. */
export const currentBase = () => base;

/** @param {string} next */
function connect(next) {
  base = next;
  connection.abort();
  connection = new AbortController();
}

/** @param {string} failed */
function moveOn(failed) {
  if (base === failed && bases.length > 1) connect(bases[(bases.indexOf(failed) + 1) % bases.length]);
}

/** @typedef {{ signal?: AbortSignal, body?: unknown, method?: string, timeout?: number }} Options */

/**
 * `to` is relative to /v1, unless it begins with a slash, as the paths of the schema registry do. A body is sent as JSON, unless it is a Blob.
 * @param {string} to @param {Options} options @param {AbortSignal[]} signals @param {string} [broker]
 */
async function request(to, { method = "GET", body }, signals, broker = base) {
  const token = await accessToken();
  const authorization = token ? `Bearer ${token}` : sessionStorage.getItem(CREDENTIALS);
  const response = await fetch(`${broker && `${broker}/`}${to.startsWith("/") ? to.slice(1) : `v1/${to}`}`, {
    method,
    ...(body !== undefined && { body: body instanceof Blob ? body : JSON.stringify(body) }),
    headers: { "Content-Type": body instanceof Blob ? "application/octet-stream" : "application/json", "X-Requested-With": "console", ...(authorization && { Authorization: authorization }) },
    credentials: "include",
    signal: AbortSignal.any(signals),
  });
  const isJson = /^application\/([\w.-]+\+)?json/.test(response.headers.get("Content-Type") ?? "");
  const result = isJson ? await response.json() : null;
  if (response.ok) return result;
  // Without JSON, the response is that of a proxy whose broker has failed.
  if (!isJson && response.status >= 502) throw new TypeError(response.statusText);
  if (response.status === 401) dispatchEvent(new CustomEvent("unauthenticated", { detail: authorization?.startsWith("Bearer") ? result?.message : undefined }));
  throw new ApiError(result?.message ?? `The request failed with status ${response.status}.`, response.status, result?.error);
}

/** Sends a request that changes nothing, to each broker in turn until one responds. @param {string} to @param {Options} [options] @returns {Promise<any>} */
export async function read(to, options = {}) {
  for (let attempts = bases.length; attempts > 0; attempts--) {
    const used = base;
    const signals = [connection.signal, options.signal, options.timeout && AbortSignal.timeout(options.timeout)];
    try {
      return await request(to, options, signals.filter((it) => it instanceof AbortSignal));
    } catch (error) {
      if (error instanceof ApiError || options.signal?.aborted) throw error;
      moveOn(used);
    }
  }
  throw new ApiError("No broker responds.", 0);
}

/** Sends a change once. It is not retried, because it may have been applied. @param {string} method @param {string} to @param {unknown} [body] @returns {Promise<any>} */
export async function send(method, to, body) {
  const used = base;
  try {
    return await request(to, { method, body }, [connection.signal]);
  } catch (error) {
    if (error instanceof ApiError) throw error;
    moveOn(used);
    throw new ApiError("The broker did not respond, so the change may or may not have been made. Check before you repeat it.", 0);
  } finally {
    latest = undefined;
    dispatchEvent(new Event("changed"));
  }
}

/** @type {{ until: number, status: Promise<Cluster> } | undefined} */
let latest;
let clockOffset = 0;

/** The brokers' time, which the browser's clock may not agree with. */
export const now = () => Date.now() + clockOffset;

/** Changes to a broker that is not cut off, if there is one, and returns its status. Until then, reads go on. */
async function findCurrent() {
  const probes = bases.filter((it) => it !== base).map(async (broker) => {
    /** @type {Cluster} */
    const cluster = await request(STATUS, {}, [AbortSignal.timeout(PROBE_TIMEOUT_MS)], broker);
    if (cluster.stale) throw new Error("The broker is cut off.");
    return { broker, cluster };
  });
  const found = await Promise.any(probes).catch(() => undefined);
  if (found && found.broker !== base) connect(found.broker);
  return found?.cluster;
}

async function readCluster() {
  /** @type {Cluster} */
  const own = await read(STATUS, { timeout: STATUS_TIMEOUT_MS });
  // A broker that is cut off knows less than the others.
  const cluster = (own.stale && (await findCurrent())) || own;
  clockOffset = cluster.time - Date.now();
  const urls = cluster.brokers.flatMap(({ url }) => (url && url !== location.origin ? [url] : []));
  bases = ["", ...urls.filter((it) => ALLOWED.has(it))];
  // One broker is the page's own, whose URL may differ from the page's origin.
  hasNewBroker = cluster.brokers.filter(({ url }) => url && !ALLOWED.has(url)).length > 1;
  return cluster;
}

/** Loads the page again if it could then continue with more brokers, unless its own broker is down. */
export function reloadForNewBrokers() {
  if (hasNewBroker) request(STATUS, {}, [AbortSignal.timeout(PROBE_TIMEOUT_MS)], "").then(() => location.reload(), () => {});
}

/** The cluster's status. The parts of a page share one request. */
export function cluster() {
  if (!latest || performance.now() > latest.until) {
    const entry = { until: Infinity, status: readCluster().finally(() => (entry.until = performance.now() + 500)) };
    latest = entry;
  }
  return latest.status;
}
