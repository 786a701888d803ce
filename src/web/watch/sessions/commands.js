// @ts-check
// The buttons for the commands that the selected session's agent accepts, and the outcome of the latest command.
import { ConfirmingButton } from "../base/confirmation.js";
import { redraw } from "../base/frames.js";
import { comparePositions } from "../base/state.js";
import { CANCEL, PAUSE, RESUME, RUN_END_TYPES } from "../base/types.js";
import { $, el, setText } from "../../shared/elements.js";
import { asText } from "../../shared/event.js";
import { member } from "../../shared/words.js";
import { hasLeft } from "./activity.js";
/** @import { Attempt, Channel } from "../base/channel.js" */
/** @import { Position } from "../base/state.js" */
/** @import { Conversation } from "./conversation.js" */
/** @import { Session } from "./sessions.js" */

const ABANDONED = "Cancel run: accepted. The agent has disconnected without reporting the run's end.";
const NO_AGENT = "The agent has disconnected, so it cannot receive commands.";
/** Milliseconds after the start or the end of a run for which the page expects a hook's claim to follow. */
const CLAIM_DELAY = 5000;

export class SessionControls {
  /** The latest command. @type {Attempt | undefined} */
  attempt;
  /** If that command is a cancellation, its run and the session's position when it was sent. @type {Position & {run?: string} | undefined} */
  cancellation;
  /** The session's latest position. @type {Position} */
  position = { epoch: 0 };
  /** The session's position when the latest command was sent. @type {Position | undefined} */
  sentAt;
  /** Identifies the buttons in the toolbar. */
  offered = "";
  /** The run in progress, and when that changed, as a value of `performance.now()`. @type {{run?: string, since: number}} */
  current = { since: -Infinity };

  /** @param {Channel} channel @param {Conversation} conversation */
  constructor(channel, conversation) {
    this.channel = channel;
    this.conversation = conversation;
  }

  /** Describes the agent's failure to cancel, whoever asked for that, until the next run or command. Otherwise returns "". */
  get failure() {
    const failure = this.conversation.latest.cancelFailure;
    if (!failure || this.conversation.hasRunAfter(failure)) return "";
    if (this.sentAt && comparePositions(failure, this.sentAt) <= 0) return "";

    const cancelled = this.conversation.events.findLast(({ type, run }) => type === "run.cancelled" && run === failure.run);
    if (cancelled && comparePositions(cancelled, failure) > 0) return "";

    const reason = asText(member(failure.data, "error.message")) ?? "check the agent's terminal";
    return `✕ ${cancelled ? "The run was cancelled only in part" : "Cancelling failed"}: ${reason}.`;
  }

  /** Describes the agent's reply to the latest command, or returns "". */
  get reply() {
    const isAbandoned = this.attempt?.state === "unconfirmed" && this.channel.isDeserted;
    return isAbandoned ? "The agent has disconnected without confirming the command." : (this.attempt?.status ?? "");
  }

  /** Describes the latest command's result so far, or returns "". An agent accepts a cancellation before it stops. */
  get outcome() {
    const { attempt, cancellation, conversation } = this;
    if (!attempt || !cancellation) return this.reply;
    if (conversation.hasRunAfter(cancellation)) return "";
    if (attempt.state === "rejected" || attempt.state === "undelivered") return attempt.status;

    const later = conversation.events.filter((event) => comparePositions(event, cancellation) > 0);
    const end = later.find(({ type, run }) => RUN_END_TYPES.includes(type) && (run === undefined || run === (cancellation.run ?? run)));
    if (end?.type === "run.cancelled") return "✓ The run was cancelled.";
    if (later.some(({ type }) => type === "session.ended")) return "✓ The session has ended.";
    if (end) return end.type === "run.failed" ? "The run has failed." : "The run has finished.";

    // An agent that reports no runs may report no end either.
    const awaitsEnd = attempt.state === "accepted" && cancellation.run !== undefined;
    if (!awaitsEnd) return this.reply;

    if (this.position.epoch > cancellation.epoch) return "Cancel run: accepted. The agent has restarted without reporting the run's end.";
    return this.channel.isDeserted ? ABANDONED : "Cancel run: accepted, but the run has not stopped yet…";
  }

  /** @param {string} [run] The run in progress. @param {Session} [session] @param {boolean} [isConversation] */
  draw(run, session, isConversation) {
    this.position = session?.position ?? this.position;
    if (run !== this.current.run) this.current = { run, since: performance.now() };

    // Codex's hook accepts a cancellation only during a turn, and its claim begins and ends just after the run.
    // Each turn of a conversation has its own claim too.
    const isRecent = performance.now() - this.current.since < CLAIM_DELAY;
    const isClaimStale = (session?.agent === "codex" || isConversation) && isRecent && this.channel.offers(CANCEL) !== !!run;
    if (isClaimStale) this.channel.roster.expectChange();

    const hasEnded = session?.activity === "ended";
    const scope = run ? "run" : "session";
    const commands = Object.entries({
      "Pause agent": { type: PAUSE, data: {} },
      "Resume agent": { type: RESUME, data: {} },
      [`Cancel ${scope}`]: { type: CANCEL, run, data: { scope } },
    }).filter(([, { type }]) => !hasEnded && this.channel.offers(type) && !(type === CANCEL && isClaimStale));

    const { failure, channel } = this;
    const result = failure || this.outcome;
    const absence = session && hasLeft(session) && !result.includes("has disconnected") && NO_AGENT;
    const rivalry = (channel.claims?.length ?? 0) > 1 && channel.obstacle(PAUSE);
    const status = [result, !hasEnded && (absence || rivalry)].filter(Boolean).join(" ");
    $("toolbar").hidden = !commands.length && !status;
    $("told").classList.toggle("failure", !!failure);
    setText($("told"), status);

    if (JSON.stringify(commands) === this.offered) return;
    this.offered = JSON.stringify(commands);
    const hadFocus = $("commands").contains(document.activeElement);
    $("commands").replaceChildren(...commands.map(([name, attributes]) => this.button(name, attributes)));
    if (hadFocus) $("told").focus();
  }

  /** @param {string} name @param {{type: string, run?: string}} attributes */
  button(name, attributes) {
    const send = () => {
      if (this.attempt?.state === "sent" && this.attempt.content === JSON.stringify(attributes)) return;

      this.attempt = this.channel.send(name, attributes, this.attempt);
      this.sentAt = this.position;
      this.cancellation = attributes.type === CANCEL ? { ...this.position, run: attributes.run } : undefined;
      redraw();
    };
    if (attributes.type === CANCEL) return new ConfirmingButton(name, "Really cancel?", send).element;
    // The agent may reply between the two clicks of a double click.
    return el("button", { onclick: (/** @type {MouseEvent} */ { detail: clicks }) => clicks <= 1 && send() }, name);
  }
}
