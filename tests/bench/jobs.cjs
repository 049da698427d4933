// jobs.cjs SYSTEM ADDRESS MODE LIMIT: the load of `jobs`. LIMIT is seconds, such as 10s, or a number of jobs.
// Prints a line each second, with the jobs completed so far, its own CPU seconds, and the median latency.
const http = require("node:http");

const [system, address, mode, limit] = process.argv.slice(2);
const [CONCURRENCY, BULK, MAX_BACKLOG] = [100, 100, 2000];
let [submitted, completed, latencies] = [0, 0, []];
const total = limit.endsWith("s") ? Infinity : Number(limit);

function alluvium() {
  const agent = new http.Agent({ keepAlive: true });
  const post = (path, body) => new Promise((resolve, reject) => {
    http.request(`${address}/v1/${path}`, { method: "POST", agent }, (response) => {
      const chunks = [];
      response.on("data", (chunk) => chunks.push(chunk)).on("end", () => {
        const text = Buffer.concat(chunks).toString();
        if (response.statusCode < 300) resolve(JSON.parse(text));
        else reject(new Error(text));
      });
    }).on("error", reject).end(JSON.stringify(body ?? {}));
  });
  (async () => {
    for (;;) {
      const { records } = await post(`queues/q/receive?limit=${CONCURRENCY}&wait=20`);
      await post("queues/q/ack", { receipts: records.map((it) => it.receipt), results: records.map(() => "done") });
      completed += records.length;
    }
  })();
  return {
    bulk: (ids) => post("topics/q/records", ids.map((key) => ({ key, value: "{}" }))),
    single: (id) => post(`jobs/q?id=${id}`),
    latency: (id) => post(`jobs/q?id=${id}&wait=20`),
  };
}

function bullmq() {
  const { Queue, QueueEvents, Worker } = require("bullmq");
  const [host, port] = address.split(":");
  const connection = { host, port: Number(port) };
  const [queue, events] = [new Queue("q", { connection }), mode === "latency" && new QueueEvents("q", { connection })];
  new Worker("q", async () => "done", { connection, concurrency: CONCURRENCY }).on("completed", () => completed++);
  const single = (id) => queue.add("job", {}, { jobId: `j${id}` });
  return {
    bulk: (ids) => queue.addBulk(ids.map((id) => ({ name: "job", data: {}, opts: { jobId: `j${id}` } }))),
    single,
    latency: async (id) => (await single(id)).waitUntilFinished(events),
  };
}

const submit = { alluvium, bullmq }[system]()[mode];

async function produce() {
  while (submitted < total) {
    if (submitted - completed > MAX_BACKLOG) {
      await new Promise((resolve) => setTimeout(resolve, 5));
      continue;
    }
    const begun = performance.now();
    await submit(mode === "bulk" ? Array.from({ length: BULK }, () => String(submitted++)) : submitted++);
    latencies.push(performance.now() - begun);
  }
}

for (let producer = 0; producer < { bulk: 2, single: CONCURRENCY, latency: 1 }[mode]; producer++) produce();
let seconds = 0;
setInterval(() => {
  const { user, system: kernel } = process.cpuUsage();
  console.log(JSON.stringify({ jobs: completed, cpu: (user + kernel) / 1e6, ms: latencies.sort((a, b) => a - b)[latencies.length >> 1] }));
  latencies = [];
  if (`${++seconds}s` === limit || completed >= total) process.exit(0);
}, 1000);
