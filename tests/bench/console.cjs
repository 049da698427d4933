// console.cjs URL PAGE..: loads each page of the console afresh, and prints how long it takes until all its data shows.
// The last page stays open until standard input ends.
const { execSync } = require("node:child_process");
const { once } = require("node:events");
const { chromium } = require("playwright-core");

(async () => {
  const [url, ...pages] = process.argv.slice(2);
  const args = ["--disable-gpu", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"];
  const browser = await chromium.launch({ executablePath: execSync("command -v chromium").toString().trim(), args });
  const page = await browser.newPage({ viewport: { width: 1440, height: 900 } });
  for (const where of pages) {
    await page.goto("about:blank");
    await page.goto(`${url}/#/${where}`);
    const ms = await page.waitForFunction(() => document.querySelector("h1") && !document.querySelector("[aria-busy=true], .loading") && performance.now());
    const failed = await page.locator(".card[role=alert]").allInnerTexts();
    console.log(`${where}: ${Math.round(await ms.jsonValue())} ms ${failed.join(" ")}`);
  }
  await once(process.stdin.resume(), "end");
  await browser.close();
})();
