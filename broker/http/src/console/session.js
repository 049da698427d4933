// The form for signing in: through the identity provider, with a password or with a token. The credentials are kept until the tab closes.

import { ApiError, read, setCredentials } from "./api.js";
import { field, form } from "./dialog.js";
import { button, h, notice, replace } from "./dom.js";
import { messageOf } from "./live.js";
import { beginSignOn } from "./sign-on.js";

/** @import { Provider } from "./sign-on.js" */

/** @param {string} text */
const base64 = (text) => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

/** Fills in later, so that a provider that is down does not keep anybody from using a password. */
function signOnChoice() {
  const element = h("div", { class: "sign-on" });
  /** @param {Provider} provider */
  const offer = (provider) =>
    replace(element, form(null, h("button", { class: "primary" }, `Sign in with ${new URL(provider.issuer).host}`), () => beginSignOn(provider)));
  /** @param {unknown} error */
  const explain = (error) => error instanceof ApiError && error.status === 503 && replace(element, notice("warn", "Single sign-on is unavailable. ", messageOf(error)));
  read("login").then(offer, explain);
  return element;
}

/** @param {string} problem Why the user must sign in again, if that is so. @param {() => void} done */
export function signInForm(problem, done) {
  const ownCredentials = h("div", {});
  /** @param {Record<string, string>} values */
  async function submit({ user, password, token }) {
    if (token !== undefined && !/^[!-~]+$/.test(token.trim())) throw new Error("A token consists of ASCII characters without spaces.");
    setCredentials(token === undefined ? `Basic ${base64(`${user}:${password}`)}` : `Bearer ${token.trim()}`);
    try {
      await read("session");
    } catch (error) {
      setCredentials(null);
      if (!(error instanceof ApiError && error.status === 401)) throw error;
      throw new Error(token === undefined ? "The broker rejected this user name or password." : `The broker rejected this token. ${messageOf(error)}`, { cause: error });
    }
    done();
  }
  /** @param {boolean} usesToken */
  function draw(usesToken) {
    const fields = usesToken
      ? field("Token", "token", { type: "password", required: true })
      : [field("User", "user", { required: true, autocomplete: "username" }), field("Password", "password", { type: "password", required: true, autocomplete: "current-password" })];
    const buttons = [button(usesToken ? "Use a password" : "Use a token", () => draw(!usesToken)), h("button", { class: "primary" }, "Sign in")];
    replace(ownCredentials, form(fields, buttons, submit));
    queueMicrotask(() => ownCredentials.querySelector("input")?.focus());
  }
  draw(false);
  return h("div", { class: "card sign-in" }, problem && notice("warn", problem), signOnChoice(), ownCredentials);
}
