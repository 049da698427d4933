// What a user does in the console, all by keyboard, and the checks that every view must pass.
const assert = require("node:assert/strict");
const axe = require("axe-core");

exports.MARKUP = "<img src=x onerror=alert(1)><b>bold</b>";

exports.user = (page, base, pictures) => {
  /** The topmost dialog, or else the whole page. */
  const scope = () => page.locator("body:not(:has(dialog)), dialog").last();
  const sees = (text) => page.getByText(text).filter({ visible: true }).first().waitFor();
  const settled = () => page.waitForFunction(() => document.querySelector("h1") && !document.querySelector("[aria-busy=true], .loading"));

  async function reach(target) {
    await target.waitFor();
    for (let tabs = 0; !(await target.evaluate((it) => it === document.activeElement)); tabs++) {
      assert(tabs < 80, `Tab does not reach ${target}`);
      const isBefore = await target.evaluate((it) => it.compareDocumentPosition(document.activeElement) === Node.DOCUMENT_POSITION_FOLLOWING);
      await page.keyboard.press(isBefore ? "Shift+Tab" : "Tab");
    }
  }
  const control = (name) => scope().getByRole("button", { name, exact: true }).or(scope().getByRole("link", { name, exact: true })).first();
  const press = (name) => reach(control(name)).then(() => page.keyboard.press("Enter"));
  const field = (label) => scope().getByLabel(label, { exact: true }).and(page.locator("input, textarea, select")).last();
  const toggle = (label) => reach(field(label)).then(() => page.keyboard.press("Space"));

  async function type(label, text) {
    await reach(field(label));
    await page.keyboard.press("ControlOrMeta+a");
    await page.keyboard.type(text);
  }

  async function open(where) {
    await page.evaluate(() => document.querySelector("h1")?.remove());
    const url = `${base}/#/${where}`;
    await (page.url() === url ? page.reload() : page.goto(url));
    await page.locator("h1").waitFor();
  }

  /** Checks the current view in both colour schemes, and saves a screenshot of each. */
  async function inspect(name, views = [["dark", 360], ["light", 1440]]) {
    await settled();
    if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axe.source);
    assert.equal(await page.locator(":is(main, dialog) :is(img, b)").count(), 0, `${name} holds a user's markup`);
    for (const [colorScheme, width] of views) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 900 });
      const violations = await page.evaluate(() => window.axe.run({ preload: false, resultTypes: ["violations"] }).then((it) => it.violations));
      assert.deepEqual(violations.map((it) => `${it.id}: ${it.nodes[0].html} ${it.nodes[0].failureSummary}`), [], `${name} ${colorScheme}`);
      assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is wider than ${width}`);
      await page.screenshot({ path: `${pictures}/${name}-${colorScheme}-${width}.png` });
    }
  }

  async function api(path, body, method = body ? "POST" : "GET") {
    const headers = { "Content-Type": "application/json" };
    const response = await fetch(`${base}/v1/${path}`, { method, headers, ...(body && { body: JSON.stringify(body) }) });
    assert(response.ok, `${path}: ${response.ok || (await response.text())}`);
    return response.status === 204 ? null : response.json();
  }

  return { page, base, sees, settled, press, type, toggle, open, inspect, api };
};
