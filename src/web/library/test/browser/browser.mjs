// Builds a page with Vite, and drives headless Chromium through the DevTools protocol.
/* global WebSocket */
import { once } from "node:events";
import fs from "node:fs";
import { build } from "vite";
import { scratch, startProgram, until } from "../harness.mjs";

/** Returns a module and its imports as one script. @param {string} entry */
export async function bundle(entry) {
  const options = { write: false, rolldownOptions: { input: entry } };
  const built = await build({ configFile: false, root: import.meta.dirname, logLevel: "error", build: options });
  if (!("output" in built)) throw new Error("Vite built no script");
  return built.output[0].code;
}

/** @param {string} [program] */
export async function startBrowser(program = process.env.CHROMIUM ?? "chromium") {
  const args = [
    ...[
      "--headless",
      "--no-sandbox",
      "--disable-gpu",
      "--no-first-run",
      "--disable-dev-shm-usage",
      "--no-proxy-server",
    ],
    ...["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"],
    // Only one tab is in front, but each stands for a window that a user is looking at.
    ...["--disable-background-timer-throttling", "--disable-renderer-backgrounding", "--process-per-site"],
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,BackForwardCache,RenderDocument",
    ...["--remote-debugging-port=0", `--user-data-dir=${fs.mkdtempSync(`${scratch}/profile-`)}`, "about:blank"],
  ];
  const chromium = await startProgram(program, args, /DevTools listening on (ws:\S+)\n/);
  const socket = new WebSocket(chromium.match[1]);
  await once(socket, "open");

  /** @type {Map<number, (reply: any) => void>} */
  const replies = new Map();
  let lastId = 0;
  socket.onmessage = ({ data }) => {
    const reply = JSON.parse(data);
    replies.get(reply.id)?.(reply);
    replies.delete(reply.id);
  };
  /** @param {string} method @param {object} params @param {string} [sessionId] @returns {Promise<any>} */
  const call = (method, params, sessionId) =>
    new Promise((resolve, reject) => {
      replies.set(++lastId, ({ result, error }) =>
        error ? reject(new Error(`${method}: ${error.message}`)) : resolve(result),
      );
      socket.send(JSON.stringify({ id: lastId, method, params, sessionId }));
    });

  return {
    /** Opens a tab, and waits until its document has loaded. @param {string} url */
    async open(url) {
      const { targetId } = await call("Target.createTarget", { url: "about:blank" });
      const { sessionId } = await call("Target.attachToTarget", { targetId, flatten: true });
      return new Tab(
        (method, params) => call(method, params, sessionId),
        () => call("Target.closeTarget", { targetId }),
      ).goTo(url);
    },
  };
}

export class Tab {
  /** @param {(method: string, params: object) => Promise<any>} call @param {() => Promise<unknown>} close */
  constructor(call, close) {
    this.call = call;
    this.close = close;
  }

  /** Returns the value of a JavaScript expression, after awaiting it. @param {string} expression @returns {Promise<any>} */
  async evaluate(expression) {
    const { result, exceptionDetails } = await this.call("Runtime.evaluate", {
      expression,
      awaitPromise: true,
      returnByValue: true,
    });
    if (exceptionDetails) throw new Error(`${expression}: ${exceptionDetails.exception?.description}`);
    return result.value;
  }

  /** Waits until an expression is truthy. @param {string} expression */
  until(expression) {
    return until(expression, () => this.evaluate(expression));
  }

  /** Waits for an element, and clicks it. @param {string} selector */
  async click(selector) {
    await this.until(
      `((element) => (element?.click(), !!element))(document.querySelector(${JSON.stringify(selector)}))`,
    );
  }

  /** @param {string} url */
  async goTo(url) {
    await this.navigate("Page.navigate", { url });
    return this;
  }

  reload() {
    return this.navigate("Page.reload", {});
  }

  /** @param {string} method @param {object} params */
  navigate(method, params) {
    return this.leaves(() => this.call(method, params));
  }

  /** Waits until an action has made the tab load a document. @param {() => Promise<unknown>} act */
  async leaves(act) {
    await this.evaluate("window.isLeaving = true");
    await act();
    // An evaluation fails while the document is being replaced.
    await until("the page loads", () =>
      this.evaluate("!window.isLeaving && document.readyState === 'complete'").catch(() => false),
    );
  }
}
