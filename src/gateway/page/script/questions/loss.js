// @ts-check
// Says why the relay's list of open questions is incomplete, and remembers the loss that the user has dismissed.
import { redraw } from "../base/frames.js";
import { storageKey } from "../shared/location.js";
import { localTime } from "../shared/words.js";
/** @import { RelayClient } from "../../client.js" */

const DISMISSED_LOSS_KEY = storageKey("dismissed-loss");
/** Milliseconds between two requests for the cause, and after one that has failed. */
const CAUSE_INTERVAL = { usual: 30_000, retry: 2000 };

function savedLoss() {
  try {
    return localStorage.getItem(DISMISSED_LOSS_KEY);
  } catch {
    return null;
  }
}

export class QuestionLoss {
  isIncomplete = false;
  /** The relay's `lost_at`, which it sends only if that loss is the only cause. @type {string | undefined} */
  lostAt;
  /** @type {"unread" | "failed" | "read"} */
  progress = "unread";
  /** When the next request is due, as a value of `performance.now()`. */
  dueAt = 0;
  isReading = false;
  /** The `lostAt` of the loss that the user has dismissed. */
  dismissed = savedLoss();

  /** @param {RelayClient} client */
  constructor(client) {
    this.client = client;
  }

  /** Whether the list is incomplete, and the page does not know yet if the user has dismissed the cause. */
  get isLoading() {
    return this.isIncomplete && this.progress === "unread";
  }

  get isShown() {
    return this.isIncomplete && !this.isLoading && this.lostAt !== this.dismissed;
  }

  get canDismiss() {
    return this.isShown && !!this.lostAt;
  }

  /** Says why open questions may be missing, or returns "". */
  get notice() {
    if (!this.isShown) return "";
    if (this.progress === "failed") return "Open questions may be missing.";
    if (!this.lostAt) return "Open questions may be missing, because the relay has reached a limit or has lost events.";

    const time = localTime(Date.parse(this.lostAt)).slice(0, -7);
    const cause = "after a hard reboot, a power failure or a restore, and its history may have lost the newest events";
    return `Open questions from before ${time} may be missing. The relay then started ${cause}.`;
  }

  /** Makes the next request due at once. */
  invalidate() {
    this.dueAt = 0;
  }

  /** Reads the cause if that is due. @param {boolean} isIncomplete What the list says. */
  async update(isIncomplete) {
    if (isIncomplete && !this.isIncomplete) Object.assign(this, { progress: "unread", dueAt: 0 });
    this.isIncomplete = isIncomplete;
    if (!isIncomplete || this.isReading || performance.now() < this.dueAt) return;

    this.isReading = true;
    /** @type {{cursor: string, lost_at?: string} | undefined} */
    const page = await this.client.questions({ digest: "all" }).catch(() => undefined);
    this.isReading = false;
    this.dueAt = performance.now() + (page ? CAUSE_INTERVAL.usual : CAUSE_INTERVAL.retry);

    if (page) Object.assign(this, { progress: "read", lostAt: page.lost_at });
    else if (this.progress === "unread") Object.assign(this, { progress: "failed", lostAt: undefined });
    redraw();
  }

  /** Hides the notice in this browser, until the relay reports another loss or another cause. */
  dismiss() {
    if (!this.lostAt) return;

    this.dismissed = this.lostAt;
    try {
      localStorage.setItem(DISMISSED_LOSS_KEY, this.lostAt);
    } catch {
      // The browser blocks storage, so the notice returns after a reload.
    }
  }
}
