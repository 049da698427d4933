// console.cjs BASE PICTURES < PAGE: uses the manual's page and the console in Chromium, and checks each page of the console with axe.
const assert = require("node:assert/strict");
const fs = require("node:fs");
const http = require("node:http");
const axe = require("axe-core");
const { chromium } = require("playwright-core");

const [base, pictures] = process.argv.slice(2);
const MARKUP = "<img src=x onerror=alert(1)><b>bold</b>";

async function api(path, body, method = "POST") {
  const response = await fetch(`${base}/v1/${path}`, { method, body: JSON.stringify(body), headers: { "Content-Type": "application/json" } });
  assert(response.ok, path);
  return response.json();
}

async function theManualsPage(page) {
  const html = fs.readFileSync(0);
  const server = http.createServer((_, response) => response.setHeader("Content-Type", "text/html").end(html)).unref();
  await new Promise((listening) => server.listen(0, "127.0.0.1", listening));
  await page.goto(`http://127.0.0.1:${server.address().port}/`);
  await page.getByLabel("Message").fill(MARKUP);
  await page.keyboard.press("Enter");
  await page.getByRole("listitem").getByText(MARKUP).waitFor();
  const echo = await page.evaluate((url) => new Promise((resolve) => {
    const socket = new WebSocket(url);
    socket.onopen = () => socket.send(JSON.stringify({ records: [{ value: "by socket" }] }));
    socket.onmessage = ({ data }) => {
      if (!JSON.parse(data).record) return;
      socket.onclose = ({ wasClean }) => resolve({ ...JSON.parse(data), wasClean });
      socket.close();
    };
  }), `${base.replace("http", "ws")}/v1/topics/chat/socket`);
  assert.deepEqual([echo.record.value, echo.next, echo.wasClean], ["by socket", "0:2", true]);
}

async function theConsole(page) {
  const sees = (text) => page.getByText(text).first().waitFor();
  // Everything is done by keyboard.
  const reach = async (text) => {
    await sees(text);
    for (let tabs = 0; (await page.evaluate(() => (document.activeElement.labels?.[0] ?? document.activeElement).textContent)) !== text; tabs++) {
      assert(tabs < 40, `Tab does not reach ${text}`);
      await page.keyboard.press("Tab");
    }
  };
  const press = (text) => reach(text).then(() => page.keyboard.press("Enter"));
  const type = (label, text) => reach(label).then(() => page.keyboard.type(text));
  const open = async (where) => {
    await page.evaluate(() => document.querySelector("h1")?.remove());
    await page.goto(`${base}/#/${where}`);
    await page.locator("h1").waitFor();
  };

  await open("topics");
  await press("New topic");
  await type("Name", "mail\n");
  await press("Produce a record");
  await type("Value", MARKUP);
  await press("Produce");
  await page.getByRole("cell").getByText(MARKUP).waitFor();
  await page.keyboard.press("/");
  await page.keyboard.type("even");
  await press("Live tail");
  await page.getByRole("status").getByText("Live").waitFor();
  await api("topics/mail/records", { records: Array.from({ length: 2000 }, (_, at) => ({ value: `${at % 2 ? "odd" : "even"} ${at}` })) });
  await sees("1,000 received");
  await open("topics/mail/settings");
  await type("Setting", "retention.ms");
  await type("Value", "x\n");
  await sees("a whole number");
  await page.keyboard.press("Backspace");
  await page.keyboard.type("7654321\n");
  await page.getByRole("cell", { name: "7654321" }).waitFor();

  const queue = encodeURIComponent("<b>mail/ers</b>?");
  await api("topics", { name: "dead", settings: { "errors.deadletterqueue.group.enable": true } });
  await api(`groups/${queue}/settings`, { "errors.deadletterqueue.topic.name": "dead" }, "PATCH");
  const { records } = await api(`queues/${queue}/receive?topic=mail&wait=20`);
  await api(`queues/${queue}/reject`, { receipts: [records[0].receipt] });
  await api("topics/dead/records?wait=20", undefined, "GET");
  await open("queues");
  await press(decodeURIComponent(queue));
  await press("Dead letters");
  await sees("rejected by its reader");
  await press("Redrive all");
  await sees("1 redriven.");
  for (const [group, lag] of [[`queues/${queue}`, "2,002"], [`groups/${queue}.redrive`, "1"]]) {
    await open(group);
    await press("Seek");
    await type("To", "start\n");
    await page.getByRole("definition").getByText(lag, { exact: true }).first().waitFor();
  }

  await page.evaluate(axe.source);
  const pages = ["topics", "topics/orders/records?offset=-2", "topics/orders/records?live=1", "topics/orders/partitions", "groups", "groups/dashboard",
    `queues/${queue}/dead-letters`, `queues/${queue}/settings`, "cluster"];
  for (const [number, where] of pages.entries()) {
    await open(where);
    await page.evaluate(() => document.querySelectorAll("details.fold").forEach((fold) => (fold.open = true)));
    assert.equal(await page.locator("main :is(img, b, [role=alert])").count(), 0, where);
    for (const [colorScheme, width] of [["dark", 360], ["light", where === "cluster" ? 2560 : 1280]]) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 800 });
      const { violations } = await page.evaluate(() => axe.run({ preload: false }).then(({ violations }) => ({ violations })));
      assert.deepEqual(violations.map((it) => `${it.id}: ${it.nodes[0].html}`), [], `${where} ${colorScheme}`);
      assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${where} is wider than ${width}`);
      await page.screenshot({ path: `${pictures}/${number}-${colorScheme}.png` });
    }
  }
  await sees("3 of 3");
}

(async () => {
  const args = ["--disable-gpu", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"];
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM, args });
  try {
    const [page, errors] = [await browser.newPage(), []];
    page.on("pageerror", (error) => errors.push(error));
    page.on("dialog", (dialog) => errors.push(dialog.message()));
    await theManualsPage(page);
    await theConsole(page);
    assert.deepEqual(errors, []);
    console.log("ok");
  } finally {
    await browser.close();
  }
})();
