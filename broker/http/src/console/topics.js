// The topic list and the topic detail page.

import { api, autoRefresh, collapsible, field, form, link, listing, path, settings, stats, styled, sum, table, tabs } from "./parts.js";
import { recordsView } from "./records.js";

export async function topicsPage() {
  const { topics } = await api("topics");
  const create = async ({ topic, partitions }) => {
    await api("topics", "POST", { name: topic, partitions: partitions ? Number(partitions) : null });
    location.hash = path`#/topics/${topic}`;
  };
  const fields = [field("Name", "topic", { required: "" }), field("Partitions", "partitions", { type: "number", min: 1, placeholder: "default" })];
  const columns = { Topic: (it) => link(path`topics/${it.name}`, it.name), "#Partitions": (it) => it.partitions, "#Replicas": (it) => it.replicas };
  topics.sort((one, other) => one.internal - other.internal);
  return [collapsible("New topic", form(fields, "Create", create)), listing(columns, topics, "No topics yet.")];
}

async function partitionsOf(topic) {
  const { partitions } = await api(path`topics/${topic}`);
  const columns = {
    "#Partition": (it) => it.partition,
    Leader: (it) => (it.leader < 0 ? styled("bad", "none") : `${it.leader}`),
    Replicas: (it) => it.replicas.join(", "),
    "In-sync replicas": (it) => (it.in_sync.length < it.replicas.length ? styled("bad", `only ${it.in_sync.join(", ")}`) : "all"),
    "#Start offset": (it) => it.start,
    "#End offset": (it) => it.end,
  };
  return [stats({ Partitions: partitions.length, "Retained offsets": sum(partitions, (it) => it.end - it.start) }), table(columns, partitions)];
}

export const topicPage = (page) =>
  tabs(page, {
    Records: recordsView,
    Partitions: async () => [await autoRefresh(page.signal, () => partitionsOf(page.name))],
    Settings: () => settings(page, path`topics/${page.name}`),
  });
