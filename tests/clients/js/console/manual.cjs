// The chat page of deploy/manual/guides/http.md, which arrives on standard input, and a WebSocket.
const assert = require("node:assert/strict");
const fs = require("node:fs");
const http = require("node:http");
const { MARKUP } = require("./user.cjs");

exports.manualPage = async ({ page, base }) => {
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
};
