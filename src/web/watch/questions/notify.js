// @ts-check
// Tells a user who is looking elsewhere that an agent waits: in the tab's title, and by desktop notification.
import { state } from "../base/state.js";
import { $, el, setText } from "../../shared/elements.js";
import { signOn } from "../../shared/link.js";
import { storageKey } from "../../shared/location.js";
import { oneLine } from "../../shared/text.js";
import { pageEnd } from "../../shared/user.js";
import { clipped } from "../../shared/words.js";
/** @import { Session } from "../sessions/sessions.js" */
/** @import { Question } from "./questions.js" */

const NOTIFY_KEY = storageKey("notify");
/** Maximum notifications shown at once. Further questions appear only on the page. */
const NOTIFICATIONS = 20;
const PAGE_TITLE = "aep-relay";
const SIGNED_OUT_TITLE = `Signed out · ${PAGE_TITLE}`;

const INSECURE = "This browser shows no notifications for this page. Open the page over HTTPS or on localhost.";
const UNSUPPORTED = "This browser lets no page show notifications. To be notified on a phone, use aep-relay notify.";
const BLOCKED = "Notifications are blocked. Allow them in the browser's site settings.";

/** Asks for the permission to show notifications. Returns why they cannot be shown, or "". */
async function requestNotifications() {
  if (!isSecureContext) return INSECURE;
  try {
    // Browsers on phones grant the permission, and then throw here.
    new Notification(PAGE_TITLE, { silent: true }).close();
  } catch {
    return UNSUPPORTED;
  }
  return (await Notification.requestPermission()) === "granted" ? "" : BLOCKED;
}

export class Notifier {
  isEnabled = false;
  /** Says why notifications are off although the user wants them. @type {HTMLElement} */
  problem = el("p", { id: "notify-problem", className: "caution", role: "alert" });
  /** The open questions that the user knows about, with their notification if they got one. @type {Map<Question, Notification | undefined> | undefined} */
  known;

  /** @param {(session: string, id: string) => void} onClick Receives the question of a clicked notification. */
  constructor(onClick) {
    this.onClick = onClick;
    try {
      this.isEnabled = localStorage.getItem(NOTIFY_KEY) !== null && Notification.permission === "granted";
    } catch {
      // The browser blocks storage or has no notifications.
    }
    pageEnd.addEventListener("abort", () => this.withdrawAll());
    $("notify").closest("header")?.after(this.problem);
    this.draw();
  }

  /** Turns notifications on or off. */
  async toggle() {
    if (this.isEnabled) return this.setEnabled(false, "");
    const problem = await requestNotifications();
    this.setEnabled(!problem, problem);
  }

  /** @param {boolean} isEnabled @param {string} problem */
  setEnabled(isEnabled, problem) {
    this.isEnabled = isEnabled;
    try {
      if (isEnabled) localStorage.setItem(NOTIFY_KEY, "on");
      else localStorage.removeItem(NOTIFY_KEY);
    } catch {
      // The choice then lasts until the page is reloaded.
    }
    setText(this.problem, problem);
    this.draw();
  }

  draw() {
    $("notify").ariaPressed = String(this.isEnabled);
  }

  /** Closes the notifications of all questions, which would otherwise outlast the page. */
  withdrawAll() {
    for (const [question, notification] of this.known ?? []) {
      notification?.close();
      this.known?.set(question, undefined);
    }
  }

  /** Reports once that the relay or a proxy no longer admits the page. @param {string} cause */
  reportSignOut(cause) {
    if (document.title === SIGNED_OUT_TITLE) return;
    document.title = SIGNED_OUT_TITLE;
    this.withdrawAll();
    if (!this.isEnabled) return;
    try {
      const body = `${cause} Sign in again to be notified of questions.`;
      new Notification(SIGNED_OUT_TITLE, { body, tag: SIGNED_OUT_TITLE }).onclick = () => window.focus();
    } catch {
      // Browsers on phones show notifications only for installed applications.
    }
  }

  reportSignIn() {
    document.title = PAGE_TITLE;
  }

  /** Treats questions as known, because they were asked before the page loaded. @param {Question[]} questions */
  skip(questions) {
    for (const question of questions) if (!this.known?.has(question)) this.known?.set(question, undefined);
  }

  /**
   * Announces new questions, and withdraws the notifications of closed ones.
   * @param {Session[]} waiting
   * @param {(session: Session) => boolean} loadName Starts to load a session's name. Returns whether that has ended.
   */
  update(waiting, loadName) {
    if (signOn.isSignedOut || pageEnd.aborted) return;
    if (this.isEnabled && Notification.permission === "denied") this.setEnabled(false, BLOCKED);
    const title = waiting.length ? `(${waiting.length}) ${PAGE_TITLE}` : PAGE_TITLE;
    if (document.title !== title) document.title = title;
    const open = new Map(waiting.flatMap((session) => session.questions.open.map((question) => [question, session])));
    // The questions that are open when the page loads are no news.
    const known = (this.known ??= new Map([...open.keys()].map((question) => [question, undefined])));
    for (const [question, notification] of known) {
      if (open.has(question)) continue;
      notification?.close();
      known.delete(question);
    }
    for (const [question, session] of open) {
      if (known.has(question)) continue;
      const hasRoom = this.isEnabled && [...known.values()].filter(Boolean).length < NOTIFICATIONS;
      if (hasRoom && !loadName(session)) continue;
      known.set(question, hasRoom ? this.show(session, question) : undefined);
    }
  }

  /** @param {Session} session @param {Question} question */
  show({ name, title, agent }, { id, gist, isInTerminal }) {
    if (document.hasFocus() && state.view?.name === name) return undefined;
    try {
      // With a tag, several tabs show one notification.
      const options = { body: oneLine(gist), tag: clipped(`${id} ${name}`) };
      const heading = `${agent} ${isInTerminal ? "waits in the terminal" : "asks"}: ${title}`;
      const notification = new Notification(oneLine(clipped(heading)), options);
      notification.onclick = () => {
        window.focus();
        this.onClick(name, id);
      };
      return notification;
    } catch {
      this.setEnabled(false, UNSUPPORTED);
      return undefined;
    }
  }
}
