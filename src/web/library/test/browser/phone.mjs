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
 * @property {string[]} buttons The enabled ones.
 * @property {string[]} disabled The other buttons.
 * @property {string} draft
 */

const SCREEN = { width: 360, height: 640, deviceScaleFactor: 1, mobile: true };
const BANNER_HEIGHT = 40;
const READ_VIEW = `{
  const texts = (selector, parent = document) => [...parent.querySelectorAll(selector)].map(({ textContent }) => textContent);
  const describe = (message) =>
    message.className + ": " + texts(".text", message).join("") + texts(".note", message).map((note) => "[" + note + "]").join("");
  ({
    banner: texts(".banner").join(""),
    messages: [...document.querySelectorAll("article")].map(describe),
    alerts: texts("[role=alert]"),
    buttons: texts("button:enabled"),
    disabled: texts("button:disabled"),
    draft: document.querySelector("input")?.value,
  });
}`;
const FIND_MISFITS = `[...document.querySelectorAll("main, main *")].filter((element) => {
  const { left, right, height, bottom } = element.getBoundingClientRect();
  const isHardToTouch = element.matches("button, input") && height < 44;
  return left < 0 || right > ${SCREEN.width} || element.scrollWidth > ${SCREEN.width} || isHardToTouch || (element.matches("form") && bottom > ${SCREEN.height});
}).map(({ outerHTML }) => outerHTML.slice(0, 80))`;

/** The page is connected, and waits for the user. */
export const IDLE = { banner: "", alerts: [], buttons: ["Send"] };

export class Phone {
  /** @param {import("./browser.mjs").Tab} tab */
  constructor(tab) {
    this.tab = tab;
  }

  /** @param {{open: (url: string) => Promise<import("./browser.mjs").Tab>}} browser @param {string} url */
  static async open(browser, url) {
    const tab = await browser.open("about:blank");
    await tab.call("Emulation.setDeviceMetricsOverride", SCREEN);
    return new Phone(await tab.goTo(url));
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

  /** @param {string} text */
  async send(text) {
    await this.tab.until(
      "(document.querySelector('input')?.select(), document.querySelector('input')?.focus(), !!document.querySelector('input'))",
    );
    await this.tab.call("Input.insertText", { text });
    await this.press("Send");
  }

  /** Waits until a button is enabled, and presses it. @param {string} label */
  async press(label) {
    const button = `[...document.querySelectorAll("button:enabled")].find(({ textContent }) => textContent === ${JSON.stringify(label)})`;
    await this.tab.until(`((button) => (button?.click(), !!button))(${button})`);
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
    assert.deepEqual(await this.tab.evaluate(FIND_MISFITS), []);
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
