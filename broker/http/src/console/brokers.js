// The Brokers page: where the replicas are, what is moving, and maintenance, restarts and decommissioning.

import { cluster, read, send } from "./api.js";
import { brokerSettingsView } from "./broker-settings.js";
import { ask, whenLoaded } from "./dialog.js";
import { badge, button, card, figures, h, link, meter, notice, path, span } from "./dom.js";
import { and, byteRate, count, NONE, plural, size } from "./format.js";
import { brokerStatus } from "./health.js";
import { live } from "./live.js";
import { confirmLoss, lossNotices } from "./losses.js";
import { OUTLOOK_VIEWS } from "./outlook.js";
import { tabs } from "./route.js";
import { table } from "./table.js";
import { bucketCard, watchTier } from "./tier.js";

/** @import { Column } from "./table.js" */
/** @import { Api, Broker, Cluster, NonNull, Page, Partition, Tier, View } from "./types.js" */

const ROLES = { leader: "leader", follower: "follower", behind: "out of sync", adding: "being added", removing: "being removed", down: "down" };

/** @param {Broker} broker @param {Partition} partition @returns {keyof typeof ROLES | undefined} */
function roleOf({ id, alive }, { replicas, leader }) {
  const replica = replicas.find((it) => it.broker === id);
  if (!replica) return undefined;
  if (!alive) return "down";
  return replica.adding ? "adding" : replica.removing ? "removing" : leader === id ? "leader" : replica.in_sync ? "follower" : "behind";
}

/** One square for each partition. A partition has the same place in every broker's row. @param {Broker} broker @param {Cluster} cluster */
function replicaMap(broker, { placement }) {
  const squares = placement.map((partition, at) => {
    const role = roleOf(broker, partition);
    const style = `${role ?? "absent"}${at > 0 && partition.partition === 0 ? " first" : ""}`;
    return h("i", { class: style, title: `${partition.topic}-${partition.partition}: ${role ? ROLES[role] : "no replica here"}` });
  });
  const held = placement.filter((it) => roleOf(broker, it)).length;
  const text = `Broker ${broker.id} leads ${placement.filter((it) => it.leader === broker.id).length} of its ${plural(held, "replica")}`;
  return placement.length ? h("div", { class: "replicas", role: "img", "aria-label": text }, squares) : span("faint", NONE);
}

/** @param {Cluster} cluster */
function legend({ brokers, placement, user_partitions: total }) {
  const used = new Set(brokers.flatMap((broker) => placement.map((it) => roleOf(broker, it))));
  const roles = Object.entries(ROLES).filter(([role]) => used.has(/** @type {keyof typeof ROLES} */ (role)));
  const shown = total > placement.length && span("", `first ${placement.length} of ${count(total)} partitions`);
  return h("div", { class: "legend" }, shown, roles.map(([role, text]) => span("replicas", h("i", { class: role }), text)));
}

/** @param {Broker} broker */
function disk({ disk_total_bytes: total, disk_free_bytes: free }) {
  if (!total || free === null) return NONE;
  const share = 1 - free / total;
  return span("inline", meter(share, share > 0.9 ? "bad" : share > 0.8 ? "warn" : ""), `${size(total - free)} of ${size(total)}`);
}

/** @param {Broker} broker @param {string} state */
const setState = ({ id }, state) => send("PATCH", `brokers/${id}`, { state });

/** Asks before maintenance, and says what a stop would interrupt. @param {Broker} broker */
function startMaintenance(broker) {
  const { id, leaders } = broker;
  const title = `Put broker ${id} into maintenance?`;
  const start = () => setState(broker, "maintenance").then(() => `Broker ${id} is in maintenance.`);

  /** @param {NonNull<Cluster>} check */
  function open({ stop_risks: risks }) {
    const effect = h("p", {}, `Its ${plural(leaders, "leader")} move to other brokers. Its replicas stay.`);
    if (risks.length === 0) {
      ask(title, [effect, h("p", {}, "It can then be stopped without a pause for clients.")], "Start maintenance", start);
      return;
    }

    const warning = notice("bad", `Do not stop broker ${id} now: ${risks.join("; ")}.`);
    ask(title, [effect, warning], "Start maintenance", start, "danger");
  }
  whenLoaded(title, read(`stats/cluster?stop=${id}`), open);
}

/** Ends a maintenance or a decommission. That does not start a broker that is down. @param {Broker} broker */
function returnToService(broker) {
  const { id, alive } = broker;
  const effect = alive ? h("p", {}, "Leaders and replicas return to it automatically.") : notice("warn", `Broker ${id} is down. Leaders and replicas return to it only after you start it.`);
  ask(`Return broker ${id} to service?`, effect, "Return to service", async () => {
    await setState(broker, "up");
    const { brokers } = await cluster();
    return brokers.some((it) => it.id === id && it.alive) ? `Broker ${id} is back in service.` : `Broker ${id} is still down. It returns to service when you start it.`;
  });
}

/** Has the broker check its configuration with the installed binary, and asks. @param {Broker} broker */
function restart({ id }) {
  const title = `Restart broker ${id}?`;
  /** @param {[NonNull<Api["RestartProgress"]>, HTMLElement[]]} checked */
  function open([{ run, version, installed }, losses]) {
    const begin = async () => {
      /** @type {Api["RestartProgress"]} */
      const { state, reason } = await send("POST", `brokers/${id}/restart`, { run });
      if (state === "waiting") throw new Error(`The broker cannot stop yet: ${reason}`);
      return `Broker ${id} is restarting.`;
    };
    ask(title, [h("p", {}, `It hands over its leaders, and starts again. It runs version ${version}, and ${installed} is installed.`), ...losses], "Restart", begin);
  }
  whenLoaded(title, Promise.all([read(`brokers/${id}/restart`, { method: "POST", body: {} }), lossNotices([{ restart: { nodes: [id] } }])]), open);
}

/** @param {Broker} broker */
function actions(broker) {
  const { id, state, replicas } = broker;
  /** @param {string} text @param {() => unknown} click */
  const action = (text, click) => button(text, click, { "aria-label": `${text}: broker ${id}` });
  if (state !== "up") return action(state === "maintenance" ? "End maintenance" : "Cancel decommission", () => returnToService(broker));

  const remove = `Its ${plural(replicas, "replica")} move to other brokers. The broker then leaves the cluster for good, and stops. You can cancel until then.`;
  return [
    action("Maintenance", () => startMaintenance(broker)),
    action("Restart", () => restart(broker)),
    action("Decommission", () =>
      confirmLoss([{ decommission: { node: id } }], `Decommission broker ${id}?`, `broker ${id}`, remove, "Decommission", () => setState(broker, "decommissioning").then(() => `Broker ${id} is being decommissioned.`))),
  ];
}

/** @param {Cluster} cluster @returns {Record<string, Column<Broker>>} */
const columnsOf = (cluster) => ({
  id: { title: "Broker", cell: (it) => span("inline", h("strong", { class: "accent" }, String(it.id)), it.address) },
  status: { title: "Status", cell: (it) => brokerStatus(it, cluster) },
  rack: { title: "Rack", cell: (it) => it.rack ?? NONE },
  version: { title: "Version", cell: (it) => it.version ?? NONE },
  disk: { title: "Disk", cell: disk },
  into: { title: "In", style: "number", cell: (it) => byteRate(it.rates?.bytes_in) },
  out: { title: "Out", style: "number", cell: (it) => byteRate(it.rates?.bytes_out) },
  leaders: { title: "Leaders", style: "number", cell: (it) => count(it.leaders) },
  replicas: { title: "Replicas", style: "number", cell: (it) => count(it.replicas) },
  map: { title: "Replicas of user topics", style: "map", cell: (it) => replicaMap(it, cluster) },
});

/** @param {Broker} broker */
const key = ({ id }) => String(id);

/** The overview's card. @param {Cluster} cluster */
export function brokersCard(cluster) {
  const { id, status, rack, disk, into, out, map } = columnsOf(cluster);
  return card("Brokers", legend(cluster), table("Brokers", [id, status, cluster.brokers.some((it) => it.rack) && rack, disk, into, out, map], cluster.brokers, { key }));
}

/** @param {Cluster} cluster */
function affectedCard({ affected, affected_topics: total }) {
  /** @type {Column<Cluster["affected"][0]>[]} */
  const columns = [
    { title: "Topic", style: "wide", cell: (it) => link(path`topics/${it.name}/partitions`, it.name) },
    { title: "Offline", style: "number", cell: ({ partitions: it }) => (it.offline ? badge("bad", count(it.offline)) : "0") },
    { title: "Under-replicated", style: "number", cell: ({ partitions: it }) => (it.under_replicated ? badge("warn", count(it.under_replicated)) : "0") },
    { title: "Partitions", style: "number", cell: (it) => count(it.partitions.total) },
  ];
  const shown = affected.slice(0, 20);
  return card("Affected topics", total > shown.length && span("faint", `${shown.length} of ${count(total)}`), table("Affected topics", columns, shown, { key: (it) => it.name }));
}

/** @param {Cluster} cluster */
function movesCard({ moves, moves_paused: isPaused, partitions }) {
  /** @param {Partition} partition @param {"adding" | "removing"} kind */
  const brokers = ({ replicas }, kind) => and(replicas.filter((it) => it[kind]).map((it) => `broker ${it.broker}`)) || NONE;
  /** @param {Partition} partition */
  const progress = ({ replicas, bytes }) => {
    const copied = Math.min(bytes ?? 0, ...replicas.filter((it) => it.adding).map((it) => it.bytes ?? 0));
    return span("inline", meter(bytes ? copied / bytes : 1), `${size(copied)} of ${size(bytes)}`);
  };
  /** @type {Column<Partition>[]} */
  const columns = [
    { title: "Partition", cell: (it) => link(path`topics/${it.topic}/partitions`, `${it.topic}-${it.partition}`) },
    { title: "From", cell: (it) => brokers(it, "removing") },
    { title: "To", cell: (it) => brokers(it, "adding") },
    { title: "Copied", style: "wide", cell: progress },
  ];
  const aside = isPaused ? badge("warn", "Paused") : span("faint", plural(partitions.moving, "partition"));
  return card("Replica moves", aside, table("Replica moves", columns, moves.slice(0, 20), { key: (it) => `${it.topic}-${it.partition}` }));
}

/** @param {Cluster} cluster @param {Tier | null} tier */
function render(cluster, tier) {
  const { brokers, partitions, controller } = cluster;
  const { id, status, version, rack, disk, into, out, leaders, replicas, map } = columnsOf(cluster);
  const voters = brokers.filter((it) => it.voter).map((it) => it.id);
  const columns = [id, status, version, brokers.some((it) => it.rack) && rack, disk, into, out, brokers.length > 1 && { title: "Actions", style: "actions", cell: (/** @type {Broker} */ broker) => actions(broker) }];
  const faults = cluster.problems.filter((it) => it.check === "broker_faults");
  return [
    figures({
      "Brokers up": `${brokers.filter((it) => it.alive).length} of ${brokers.length}`,
      Controller: controller === null ? span("bad", "None") : `Broker ${controller}`,
      "Metadata voters": voters.join(", ") || NONE,
      Partitions: count(partitions.total),
      "Under-replicated": span(partitions.under_replicated ? "warn" : "", count(partitions.under_replicated)),
      Offline: span(partitions.offline ? "bad" : "", count(partitions.offline)),
    }),
    h("div", { class: "card" }, table("Brokers", columns, brokers, { key }), faults.map((it) => h("footer", { class: "bad" }, `Broker ${it.message}`))),
    tier && bucketCard(tier),
    card("Placement", legend(cluster), table("Placement", [{ title: "Broker", cell: (it) => h("strong", { class: "accent" }, String(it.id)) }, leaders, replicas, map], brokers, { key })),
    cluster.moves.length > 0 && movesCard(cluster),
    cluster.affected.length > 0 && affectedCard(cluster),
  ];
}

/** @param {Page} page @returns {View} */
function statusView({ signal }) {
  const tier = watchTier(signal, "tier", () => void view.redraw());
  const view = live(signal, cluster, (it) => render(it, tier()));
  return { content: view.element };
}

/** @param {Page} page @returns {View} */
export const brokersPage = (page) => tabs({ ...page, tab: page.name }, { Status: statusView, ...OUTLOOK_VIEWS, Settings: brokerSettingsView }, "brokers");
