// Uses the chat example's page as a person with a phone does. With SCREENSHOTS=DIRECTORY, each `inspect` saves a picture.
import assert from "node:assert/strict";
import fs from "node:fs";
import { isDeepStrictEqual } from "node:util";
import { until } from "../harness.mjs";

/**
 * @typedef {object} View What the page shows.
 * @property {string} banner
 * @property {string[]} messages Each is "ROLE: TEXT", followed by its notes in brackets.
 * @property {string[]} alerts
 * @property {string} working The sign that the model is working.
 * @property {string[]} buttons The chat's enabled buttons, without `actions`.
 * @property {string[]} disabled The disabled ones.
 * @property {string[]} actions The enabled buttons that edit or regenerate a message.
 * @property {string[]} chats The titles in the list. The current one is in brackets.
 * @property {string} draft
 */

const PHONE = { width: 360, height: 640, deviceScaleFactor: 1, mobile: true };
export const DESKTOP = { width: 1280, height: 720, deviceScaleFactor: 1, mobile: false };
const BANNER_HEIGHT = 40;
const READ_VIEW = `{
  const texts = (selector, parent = document) => [...parent.querySelectorAll(selector)].map(({ textContent }) => textContent);
  const describe = (message) =>
    message.className + ": " + texts(".text", message).join("") + texts(".note", message).map((note) => "[" + note + "]").join("");
  ({
    banner: texts(".banner").join(""),
    messages: [...document.querySelectorAll("article")].map(describe),
    alerts: texts("[role=alert]"),
    working: texts(".working").join(""),
    buttons: texts("main button:enabled:not(.action)"),
    disabled: texts("main button:disabled:not(.action)"),
    actions: texts(".action:enabled"),
    chats: [...document.querySelectorAll("li a")].map(({ text, ariaCurrent }) => (ariaCurrent === "page" ? "[" + text + "]" : text)),
    draft: document.querySelector(".composer input")?.value,
  });
}`;
/** @param {typeof PHONE} screen */
const findMisfits = (screen) => `[...document.querySelectorAll("#app, #app *")].filter((element) => {
  const { left, right, height, bottom } = element.getBoundingClientRect();
  const isHardToTouch = element.matches("button, input, nav a") && element.checkVisibility() && height < 44;
  const overflows = element.scrollWidth > ${screen.width} && getComputedStyle(element).textOverflow !== "ellipsis";
  return left < 0 || right > ${screen.width} || overflows || isHardToTouch || (element.matches(".composer") && bottom > ${screen.height});
}).map(({ outerHTML }) => outerHTML.slice(0, 80))`;
/** Returns the expression for the first visible, enabled button or link with a text. @param {string} label */
const findControl = (label) =>
  `[...document.querySelectorAll("button:enabled, a")].find((control) => control.textContent === ${JSON.stringify(label)} && control.checkVisibility())`;

/** The page is connected, and waits for the user. */
export const IDLE = { banner: "", alerts: [], buttons: ["Send"] };

export class Phone {
  /** @param {import("./browser.mjs").Tab} tab @param {typeof PHONE} screen */
  constructor(tab, screen) {
    this.tab = tab;
    this.screen = screen;
  }

  /** @param {{open: (url: string) => Promise<import("./browser.mjs").Tab>}} browser @param {string} url */
  static async open(browser, url, screen = PHONE) {
    const tab = await browser.open("about:blank");
    await tab.call("Emulation.setDeviceMetricsOverride", screen);
    return new Phone(await tab.goTo(url), screen);
  }

  /** @returns {Promise<View>} */
  view() {
    return this.tab.evaluate(READ_VIEW);
  }

  /** Waits until the view has these members. A regular expression in them matches a text. @param {Partial<Record<keyof View, unknown>>} expected */
  async shows(expected) {
    let view = await this.view();
    const isShown = async () => {
      view = await this.view();
      return Object.entries(expected).every(([name, value]) => matches(Reflect.get(view, name), value));
    };
    await until("the view", isShown).catch(() => assert.deepEqual(view, expected));
    return view;
  }

  /** Waits until the answer to "Count" grows, and checks that it lacks and repeats nothing. */
  async showsCounting() {
    const counted = async () => /^assistant: (0 [\d ]*)$/.exec((await this.view()).messages.at(-1) ?? "")?.[1] ?? "";
    const { length } = await until("the count begins", counted);
    await until("the count grows", async () => (await counted()).length > length);
    const numbers = (await counted()).trim().split(" ").map(Number);
    assert.deepEqual(numbers, [...numbers.keys()]);
  }

  /** Replaces the text of an input. @param {string} selector @param {string} text */
  async type(selector, text) {
    const input = `document.querySelector(${JSON.stringify(selector)})`;
    await this.tab.until(`((input) => (input?.select(), input?.focus(), !!input))(${input})`);
    await this.tab.call("Input.insertText", { text });
  }

  /** @param {string} text */
  async send(text) {
    await this.type(".composer input", text);
    await this.press("Send");
  }

  /** Waits until a button is enabled, and presses it. @param {string} label */
  async press(label) {
    await this.tab.until(`((control) => (control?.click(), !!control))(${findControl(label)})`);
  }

  /** Opens a link. @param {string} label */
  follow(label) {
    return this.tab.leaves(() => this.press(label));
  }

  /** Taps the screen at a button. Returns the function that taps the same point again. @param {string} label */
  async tap(label) {
    await this.tab.call("Page.bringToFront", {});
    const { x, y, width, height } = await this.tab.until(`${findControl(label)}?.getBoundingClientRect().toJSON()`);
    const point = { x: x + width / 2, y: y + height / 2, button: "left", clickCount: 1 };
    const tap = async () => {
      for (const type of ["mousePressed", "mouseReleased"])
        await this.tab.call("Input.dispatchMouseEvent", { type, ...point });
    };
    await tap();
    return tap;
  }

  /** Scrolls to the first message, and checks that a change leaves it in its place. @param {() => Promise<void>} change */
  async keepsPlace(change) {
    await this.tab.call("Page.bringToFront", {});
    await this.tab.evaluate("(window.watched = document.querySelector('article')).scrollIntoView({ block: 'center' })");
    const offset =
      "new Promise(requestAnimationFrame).then(() => watched.getBoundingClientRect().top - watched.closest('.scroller').offsetTop)";
    const before = await this.tab.evaluate(offset);
    await change();
    const after = await this.tab.evaluate(offset);
    // The banner may have gone.
    assert.ok(Math.abs(after - before) <= BANNER_HEIGHT, `the message has moved from ${before} to ${after}`);
  }

  /** Checks that the page fits the screen, and that axe-core finds no fault. @param {string} name */
  async inspect(name) {
    const { AEP_AXE, SCREENSHOTS } = process.env;
    await this.tab.call("Page.bringToFront", {});
    if (SCREENSHOTS)
      fs.writeFileSync(
        `${SCREENSHOTS}/${name}.png`,
        (await this.tab.call("Page.captureScreenshot", {})).data,
        "base64",
      );
    assert.deepEqual(await this.tab.evaluate(findMisfits(this.screen)), []);
    assert.ok(AEP_AXE, "AEP_AXE must name axe-core's script");
    if (!(await this.tab.evaluate("'axe' in window"))) await this.tab.evaluate(`${fs.readFileSync(AEP_AXE, "utf8")};0`);
    const violations =
      "axe.run({ runOnly: ['wcag2a', 'wcag2aa'] }).then(({ violations }) => violations.map(({ id, nodes }) => [id, nodes[0].html]))";
    assert.deepEqual(await this.tab.evaluate(violations), []);
  }
}

/** @param {any} actual @param {unknown} expected @returns {boolean} */
function matches(actual, expected) {
  if (expected instanceof RegExp) return expected.test(actual);
  if (!Array.isArray(expected)) return isDeepStrictEqual(actual, expected);
  return actual.length === expected.length && expected.every((item, index) => matches(actual[index], item));
}
