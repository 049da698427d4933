// Renders the page for the URL fragment: #/SECTION/NAME/TAB?QUERY.

import { groupPage, groupsPage } from "./groups.js";
import { api, autoRefresh, failure, h, stats, styled, table } from "./parts.js";
import { topicPage, topicsPage } from "./topics.js";

async function health() {
  const { healthy, problems, nodes, leaderless, under_replicated } = await api("cluster");
  const partitionList = (title, partitions) => (partitions.length ? [h("h2", {}, title), h("p", {}, partitions.slice(0, 200).join(", "))] : []);
  const columns = {
    Node: (it) => (it.controller ? `${it.id} (controller)` : `${it.id}`),
    State: (it) => styled(it.alive ? "good" : "bad", it.state[0].toUpperCase() + it.state.slice(1)),
    Address: (it) => it.address,
    Rack: (it) => it.rack,
    "#Leaders": (it) => it.leaders,
    "#Replicas": (it) => it.replicas,
  };
  return [
    stats({
      Health: healthy ? styled("good", "Healthy") : styled("bad", "Degraded"),
      Nodes: `${nodes.filter((it) => it.alive).length} of ${nodes.length}`,
      "Offline partitions": leaderless.length,
      "Under-replicated": under_replicated.length,
    }),
    ...problems.map((it) => h("p", {}, styled("bad", it))),
    table(columns, nodes),
    ...partitionList("Offline partitions", leaderless),
    ...partitionList("Under-replicated partitions", under_replicated),
  ];
}

const sections = new Map([
  ["topics", ["Topics", topicsPage, topicPage]],
  ["groups", ["Groups", groupsPage, groupPage]],
  ["queues", ["Queues", groupsPage, groupPage]],
  ["cluster", ["Cluster", async ({ signal }) => [await autoRefresh(signal, health)]]],
]);
const main = document.querySelector("main");
let navigation;

async function show(event) {
  navigation?.abort();
  const { signal } = (navigation = new AbortController());
  let [title, content] = ["Not found", []];
  try {
    const [route, query] = (location.hash.slice(2) || "topics").split("?");
    const [section, name, tab] = route.split("/").map(decodeURIComponent);
    const [heading, listPage, detailPage] = sections.get(section) ?? [];
    const page = name ? detailPage : listPage;
    if (!page) throw new Error("Page not found.");
    for (const to of document.querySelectorAll("header a")) to.ariaCurrent = to.hash === `#/${section}` ? "page" : null;
    title = name || heading;
    content = await page({ section, name, tab, signal, query: Object.fromEntries(new URLSearchParams(query)) });
  } catch (error) {
    content = failure(error);
  }
  if (signal.aborted) return;
  document.title = `${title} · Alluvium`;
  main.replaceChildren(h("h1", {}, title), ...content);
  if (event) main.focus({ preventScroll: true });
}

addEventListener("hashchange", show);
addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.target.matches("input, textarea")) return;
  event.preventDefault();
  main.querySelector("[type=search]")?.focus();
});
show();
