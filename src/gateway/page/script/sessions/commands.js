// @ts-check
// The buttons for the commands that the selected session's agent accepts.
import { redraw } from "../base/frames.js";
import { $, el, setText } from "../shared/elements.js";
/** @import { Attempt, Channel } from "../base/channel.js" */

export class SessionControls {
  /** The latest command. @type {Attempt | undefined} */
  attempt;
  /** Identifies the buttons in the toolbar. */
  offered = "";

  /** @param {Channel} channel */
  constructor(channel) {
    this.channel = channel;
  }

  /** @param {string} [run] The run in progress. */
  draw(run) {
    const scope = run ? "run" : "session";
    const commands = Object.entries({
      "Pause agent": { type: "control.pause", data: {} },
      "Resume agent": { type: "control.resume", data: {} },
      [`Cancel ${scope}`]: { type: "control.cancel", run, data: { scope } },
    }).filter(([, { type }]) => this.channel.offers(type));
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
    /** @type {HTMLElement} */
    const button = el("button", { onblur: () => setText(button, name) }, name);
    button.onclick = ({ detail: clicks }) => {
      // Cancelling cannot be undone, so it takes a second click. A double click does not count.
      if (attributes.type === "control.cancel" && (button.textContent === name || clicks > 1))
        return setText(button, "Really cancel?");
      setText(button, name);
      this.attempt = this.channel.send(name, attributes, this.attempt);
      redraw();
    };
    return button;
  }
}
