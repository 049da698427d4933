// Signing in with a password or a token, and signing out. The credentials are kept until the tab closes.

import { ApiError, read, setCredentials } from "./api.js";
import { field, form } from "./dialog.js";
import { button, h, notice, replace } from "./dom.js";

/** @param {string} text */
const base64 = (text) => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

/** @param {boolean} hasExpired Whether the stored credentials were rejected. @param {() => void} done */
export function signInForm(hasExpired, done) {
  const element = h("div", { class: "card sign-in" });
  /** @param {Record<string, string>} values */
  async function submit({ user, password, token }) {
    if (token !== undefined && !/^[!-~]+$/.test(token.trim())) throw new Error("A token consists of ASCII characters without spaces.");
    setCredentials(token === undefined ? `Basic ${base64(`${user}:${password}`)}` : `Bearer ${token.trim()}`);
    try {
      await read("session");
    } catch (error) {
      setCredentials(null);
      throw error instanceof ApiError && error.status === 401 ? new Error(`The broker rejected this ${token === undefined ? "user name or password" : "token"}.`) : error;
    }
    done();
  }
  /** @param {boolean} usesToken */
  function draw(usesToken) {
    const fields = usesToken
      ? field("Token", "token", { type: "password", required: true })
      : [field("User", "user", { required: true, autocomplete: "username" }), field("Password", "password", { type: "password", required: true, autocomplete: "current-password" })];
    const buttons = [button(usesToken ? "Use a password" : "Use a token", () => draw(!usesToken)), h("button", { class: "primary" }, "Sign in")];
    replace(element, [hasExpired && notice("warn", "Your credentials are no longer valid."), form(fields, buttons, submit)]);
    queueMicrotask(() => element.querySelector("input")?.focus());
  }
  draw(false);
  return element;
}
