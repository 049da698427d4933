// The console of a cluster that `--secure --certs` has started.
const assert = require("node:assert/strict");

exports.signInOverTls = async ({ page, open, sees, press, type }, password) => {
  await open("brokers");
  await type("User", "admin");
  await type("Password", `${password}\n`);
  await sees("3 of 3");
  await open("topics");
  await press("orders");
  await page.getByRole("cell").getByText("hello").waitFor();

  await press("Sign out");
  await type("User", "stranger");
  await type("Password", `${password}\n`);
  await page.getByText("Sign out").waitFor();
  await open("security/users");
  await sees("Access denied");
  await open("topics");
  await sees("No topics");
  assert.equal(await page.getByRole("link", { name: "orders" }).count(), 0);
};
