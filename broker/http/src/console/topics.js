// The list of topics, and the page of one.

import { api, field, figures, fold, form, link, listing, path, refreshed, settings, styled, sum, table, tabs } from "./parts.js";
import { recordsView } from "./records.js";

export async function topicsPage() {
  const { topics } = await api("topics");
  const create = async ({ topic, partitions }) => {
    await api("topics", "POST", { name: topic, partitions: partitions ? Number(partitions) : null });
    location.hash = path`#/topics/${topic}`;
  };
  const fields = [field("Name", "topic", { required: "" }), field("Partitions", "partitions", { type: "number", min: 1, placeholder: "the default" })];
  const columns = { Topic: (it) => link(path`topics/${it.name}`, it.name), "#Partitions": (it) => it.partitions, "#Replicas": (it) => it.replicas };
  topics.sort((one, other) => one.internal - other.internal);
  return [fold("New topic", form(fields, "Create", create)), listing(columns, topics, "There is no topic yet.")];
}

async function partitionsOf(topic) {
  const { partitions } = await api(path`topics/${topic}`);
  const columns = {
    "#Partition": (it) => it.partition,
    Leader: (it) => (it.leader < 0 ? styled("bad", "none") : `${it.leader}`),
    Replicas: (it) => it.replicas.join(", "),
    "In sync": (it) => (it.in_sync.length < it.replicas.length ? styled("bad", `only ${it.in_sync.join(", ")}`) : "all"),
    "#Start": (it) => it.start,
    "#End": (it) => it.end,
  };
  return [figures({ Partitions: partitions.length, "Offsets kept": sum(partitions, (it) => it.end - it.start) }), table(columns, partitions)];
}

export const topicPage = (page) =>
  tabs(page, {
    Records: recordsView,
    Partitions: async () => [await refreshed(page.signal, () => partitionsOf(page.name))],
    Settings: () => settings(page, path`topics/${page.name}`),
  });
