// @ts-check
// Says why the relay's list of open questions is incomplete, and remembers the loss that the user has dismissed.
import { storageKey } from "../../shared/location.js";
import { localTime } from "../../shared/words.js";

const DISMISSED_LOSS_KEY = storageKey("dismissed-loss");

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
  /** The `lostAt` of the loss that the user has dismissed. */
  dismissed = savedLoss();

  get isShown() {
    return this.isIncomplete && this.lostAt !== this.dismissed;
  }

  get canDismiss() {
    return this.isShown && !!this.lostAt;
  }

  /** Says why open questions may be missing, or returns "". */
  get notice() {
    if (!this.isShown) return "";
    if (!this.lostAt) return "Open questions may be missing, because the relay has reached a limit or has lost events.";

    const time = localTime(Date.parse(this.lostAt)).slice(0, -7);
    const cause = "after a hard reboot, a power failure or a restore, and its history may have lost the newest events";
    return `Open questions from before ${time} may be missing. The relay then started ${cause}.`;
  }

  /** @param {import("../../library/client/types.js").QuestionWatch} watch */
  update({ incomplete, lostAt }) {
    this.isIncomplete = incomplete;
    this.lostAt = lostAt;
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
