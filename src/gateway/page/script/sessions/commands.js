// @ts-check
// The buttons for the commands that the selected session's agent accepts.
import { ConfirmingButton } from "../base/confirmation.js";
import { redraw } from "../base/frames.js";
import { $, el, setText } from "../shared/elements.js";
/** @import { Attempt, Channel } from "../base/channel.js" */

const CANCEL = "control.cancel";
/** Milliseconds after the start or the end of a run for which the page expects a hook's claim to follow. */
const CLAIM_DELAY = 5000;

export class SessionControls {
  /** The latest command. @type {Attempt | undefined} */
  attempt;
  /** Identifies the buttons in the toolbar. */
  offered = "";
  /** The run in progress, and when that changed, as a value of `performance.now()`. @type {{run?: string, since: number}} */
  current = { since: -Infinity };

  /** @param {Channel} channel */
  constructor(channel) {
    this.channel = channel;
  }

  /** @param {string} [run] The run in progress. @param {string} [agent] */
  draw(run, agent) {
    if (run !== this.current.run) this.current = { run, since: performance.now() };

    // Codex's hook accepts a cancellation only during a turn, and its claim begins and ends just after the run.
    const isRecent = performance.now() - this.current.since < CLAIM_DELAY;
    const isClaimStale = agent === "codex" && isRecent && this.channel.offers(CANCEL) !== !!run;
    if (isClaimStale) this.channel.roster.expectChange();

    const scope = run ? "run" : "session";
    const commands = Object.entries({
      "Pause agent": { type: "control.pause", data: {} },
      "Resume agent": { type: "control.resume", data: {} },
      [`Cancel ${scope}`]: { type: CANCEL, run, data: { scope } },
    }).filter(([, { type }]) => this.channel.offers(type) && !(type === CANCEL && isClaimStale));
    $("toolbar").hidden = !commands.length && !this.attempt;
    setText($("told"), this.attempt?.status ?? "");
    if (JSON.stringify(commands) === this.offered) return;
    this.offered = JSON.stringify(commands);
    const hadFocus = $("commands").contains(document.activeElement);
    $("commands").replaceChildren(...commands.map(([name, attributes]) => this.button(name, attributes)));
    if (hadFocus) $("told").focus();
  }

  /** @param {string} name @param {{type: string}} attributes */
  button(name, attributes) {
    const send = () => {
      this.attempt = this.channel.send(name, attributes, this.attempt);
      redraw();
    };
    if (attributes.type === CANCEL) return new ConfirmingButton(name, "Really cancel?", send).element;
    return el("button", { onclick: send }, name);
  }
}
