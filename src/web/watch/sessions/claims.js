// @ts-check
// Remembers the sessions whose agent has been connected for commands, also across a reload of the tab.
//
// The relay keeps no record of a past connection, and an agent that publishes over HTTP is never in the roster. Absence
// from the roster therefore means something only for an agent that is known to have been there.
import { CLAIMS_KEY, pageEnd } from "../../shared/user.js";

/** Maximum sessions that the tab remembers. The oldest are forgotten. */
const KEPT_CLAIMS = 1000;

class PastClaims {
  /** The epoch in which each session was claimed. @type {Map<string, number>} */
  epochs = new Map();

  constructor() {
    try {
      this.epochs = new Map(JSON.parse(sessionStorage.getItem(CLAIMS_KEY) ?? "[]"));
    } catch {
      // The browser blocks storage.
    }
  }

  /** @param {{name: string, epoch: number}} session */
  has({ name, epoch }) {
    return this.epochs.get(name) === epoch;
  }

  /** @param {{name: string, epoch: number}[]} sessions */
  add(sessions) {
    const added = sessions.slice(-KEPT_CLAIMS).filter((session) => !this.has(session));
    if (!added.length || pageEnd.aborted) return;

    for (const { name } of added) this.epochs.delete(name);
    this.epochs = new Map([...this.epochs, ...added.map(({ name, epoch }) => /** @type {const} */ ([name, epoch]))].slice(-KEPT_CLAIMS));
    try {
      sessionStorage.setItem(CLAIMS_KEY, JSON.stringify([...this.epochs]));
    } catch {
      // A reload then forgets them.
    }
  }
}

export const pastClaims = new PastClaims();
