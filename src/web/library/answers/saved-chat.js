// @ts-check
// Keeps one conversation's record and the relay's copy in step, for the duration of one request.
//
// The record is loaded once, and again only when a save shows that another server has written a newer version.
//
// A turn reads only the newest events, and reads all of them if those do not fit the checkpoint. If the relay's copy then
// differs, the server publishes the whole record again. If the relay has lost a turn that may still be running, the server
// first waits up to 10 seconds for that turn's next live event. No turn begins while another holds the lease of
// offline-saver.js.
import { pause } from "../client/timing.js";
import { PAGE_EVENTS, lacksShown } from "./chat-snapshot.js";
import { OFFLINE_LEASE_MS, checkpointOf, isAfter, isAnsweringOffline, keyOf, mayStoreMore } from "./checkpoint.js";
import { importMessages, payloadsOf } from "./message-import.js";
import { assertHasContent } from "./read-grant.js";
import { mergeRecord } from "./record-merge.js";
import { REASONS, Refusal } from "./refusals.js";
import { salvageAnswer } from "./salvage.js";
import { isSameJson } from "./ui-messages.js";

/**
 * @typedef {import("./chat-action.js").Action} Action
 * @typedef {import("./chat-database.js").ChatRecord} ChatRecord
 * @typedef {import("./chat-snapshot.js").Snapshot} Snapshot
 * @typedef {import("./conversation.js").Conversation} Conversation
 * @typedef {import("./turn.js").Turn} Turn
 * @typedef {ReturnType<typeof mergeRecord> & {record: ChatRecord}} Update A loaded record, and the content of its next version.
 * @typedef {Update & Pick<Snapshot, "conversation" | "position">} Reading
 *
 * @typedef {object} ReadOptions
 * @property {boolean} [isWhole] Compares all of the relay's copy with the record, and not only its newest events.
 * @property {boolean} [skipsLive]
 * @property {Turn} [turn] This server's turn.
 * @property {number} [confirmedEvents] How many of its `storedEvents` the relay has confirmed. Default: all.
 */

/** A read expects this many events after the checkpoint. */
const NEW_EVENTS = 24;
const SAVE_ATTEMPTS = 20;
/** A restoration waits this long for another server's, and checks it this often. It waits as long for a stopped turn's save. */
const RESTORE_WAIT_MS = 10_000;
const RESTORE_CHECK_MS = 100;
/** Milliseconds between two loads of a record while a request waits for another server's save. */
const RECORD_CHECK_MS = 250;
const NO_EVENTS = { messages: [], turns: [], hasOlder: false, incomplete: false };

/** @internal Every method but `markDeleted` throws a `Refusal` if the conversation is deleted. */
export class SavedChat {
  #name;
  #publisher;
  #sdk;
  #database;
  /** @type {ChatRecord | undefined} */
  #record;
  #conflicts = 0;

  /**
   * @param {string} name @param {import("./publisher.js").Publisher} publisher @param {import("./salvage.js").Sdk} sdk
   * @param {import("./chat-database.js").ChatDatabase} database
   */
  constructor(name, publisher, sdk, database) {
    this.#name = name;
    this.#publisher = publisher;
    this.#sdk = sdk;
    this.#database = database;
  }

  /** Returns all that the record or the relay has, and writes nothing. */
  async read() {
    return this.#snapshotOf(await this.#read({}));
  }

  /** Reads for an action, after a restoration if the relay needs one. @param {Action} action */
  async readFor(action) {
    const snapshot = await this.#snapshotOf(await this.#readRestored({}, action));
    // The page may show a message that was replaced before the newest events.
    const needsOlder = snapshot.conversation.hasOlder && lacksShown(snapshot, action);
    return needsOlder ? this.#snapshotOf(await this.#readRestored({ isWhole: true }, action)) : snapshot;
  }

  /** Saves what only the relay has, and what `turn` has stored so far. @param {Turn} [turn] */
  async save(turn) {
    const confirmedEvents = turn?.storedEvents?.length;
    await turn?.flush();
    while (!(await this.#write(await this.#read({ turn, confirmedEvents, skipsLive: true }))));
  }

  /** Saves, and gives the relay what it lacks. @param {Turn} [turn] This server's turn, which has ended. Without one, all events are checked. */
  async sync(turn) {
    try {
      while (!(await this.#write(await this.#readRestored({ turn, isWhole: !turn }))));
    } catch (error) {
      // The relay may be down. The error that matters is the first one.
      if (turn) await this.saveWithoutRelay(turn).catch(() => undefined);
      throw error;
    }
  }

  /**
   * Saves what this server's turn has stored, whether or not the relay has received it. If its answer goes on, the record
   * says so, and other servers begin no turn.
   * @param {Turn} turn
   */
  async saveWithoutRelay(turn) {
    for (;;) {
      const record = await this.#load();
      const { run, storedEvents } = turn;
      // Without this turn's action, the record may also lack earlier events, which the new checkpoint would skip.
      if (!storedEvents || checkpointOf(record)?.last?.run !== run) return;
      const { messages, checkpoint } = mergeRecord(record, NO_EVENTS, storedEvents);
      const offlineAt = checkpoint.savedRun === run ? undefined : Date.now();
      if (await this.#write({ record, messages, checkpoint: { ...checkpoint, offlineAt } })) return;
    }
  }

  /** Replaces the record with a mark, which no slow save can overwrite. */
  async markDeleted() {
    for (;;) {
      const { version, messages } = await this.#database.load(this.#name);
      if (!messages || (await this.#put({ version: version + 1, messages: null, checkpoint: null }))) return;
    }
  }

  async #load() {
    const record = (this.#record ??= await this.#database.load(this.#name));
    if (!record.messages) throw new Refusal(REASONS.deleted);
    return record;
  }

  /** Reads the events since the record's anchor, or all events if those do not fit the record. @param {ReadOptions} options @returns {Promise<Reading>} */
  async #read({ isWhole, skipsLive, turn, confirmedEvents }) {
    const record = await this.#load();
    /** @param {number} limit @param {(conversation: Conversation) => Promise<void>} loadOlder */
    const read = async (limit, loadOlder) => {
      const { conversation, position } = await this.#publisher.read(this.#name, { limit, loadOlder, skipsLive });
      assertHasContent(conversation);
      const merged = mergeRecord(record, conversation, ownEventsOf(turn, conversation, record, confirmedEvents));
      // The next turn must follow those that only the record and open pages know.
      const savedEpoch = merged.checkpoint.last?.epoch ?? -1;
      const rewound = savedEpoch > (position.lastEpoch ?? -1) ? { lastEpoch: savedEpoch, isRewound: true } : {};
      return { ...merged, record, conversation, position: { ...position, ...rewound } };
    };

    const { anchor, needsRestoration } = checkpointOf(record) ?? {};
    if (anchor && !needsRestoration && !isWhole) {
      const limit = Math.min(anchor.events + NEW_EVENTS, PAGE_EVENTS);
      const newest = await read(limit, async (conversation) => {
        const lacksAnchor = () => conversation.turns.every(({ events }) => !events[0] || isAfter(events[0], anchor));
        while (conversation.hasOlder && lacksAnchor()) await conversation.loadOlder();
      });
      if (!newest.conversation.hasOlder || !newest.checkpoint.needsRestoration) return newest;
    }
    return read(PAGE_EVENTS, (conversation) => conversation.loadAll());
  }

  /**
   * Reads, and first restores the relay's copy if it differs from the record. That would stop a running answer, so it is
   * left to that answer's server, unless `action` is a new user message. Only that server may know of its newest tool
   * calls, so no prompt is made before it has saved them.
   * @param {ReadOptions} options @param {Action} [action] @returns {Promise<Reading>}
   */
  async #readRestored(options, action) {
    const { reading: first, liveLostRun } = await this.#readAfterReconnect(options);
    let reading = first;
    for (const deadline = performance.now() + RESTORE_WAIT_MS; ; reading = await this.#read(options)) {
      const isRepeat = action?.type === "send" && reading.messages.some(({ id }) => id === action.id);
      if (isAnsweringOffline(reading.checkpoint)) {
        if (action && !isRepeat) throw new Refusal(REASONS.stillAnswering);
        return reading;
      }
      if (!reading.checkpoint.needsRestoration) return reading;

      const running = runningTurnOf(reading);
      const isAnswering = running
        ? running.events.some(({ seq, data }) => seq !== 0 && data?.restored === undefined)
        : liveLostRun !== undefined && lostRunOf(reading) === liveLostRun;
      const isNewMessage = action?.type === "send" && !isRepeat;
      if (isAnswering && action?.type === "regenerate") throw new Refusal(REASONS.changed);
      if (isAnswering && !isNewMessage) return reading;
      if ((!running || isAnswering) && (await this.#restore(reading))) {
        // A deletion may have erased the relay's copy just before this restoration. Only a save shows that.
        await this.save();
        if (!isAnswering) return this.#read({});
        // The restoration has stopped that answer.
        const stoppedRun = running?.run ?? liveLostRun;
        const saveDeadline = performance.now() + RESTORE_WAIT_MS;
        await this.#awaitCheckpoint((checkpoint) => checkpoint?.savedRun === stoppedRun, saveDeadline);
        return this.#readRestored(options, action);
      }
      if (performance.now() > deadline) throw new Error(`cannot restore ${this.#name}: other turns keep beginning`);
      await pause(RESTORE_CHECK_MS);
    }
  }

  /**
   * Reads, and gives the server of an unfinished turn time to reconnect. After a restart of the relay, it sends its events
   * again. `liveLostRun` is set if the relay has lost a turn whose server is alive.
   * @param {ReadOptions} options @returns {Promise<{reading: Reading, liveLostRun?: string}>}
   */
  async #readAfterReconnect(options) {
    const reading = await this.#read(options);
    const [lostRun, wasOffline] = [lostRunOf(reading), isAnsweringOffline(reading.checkpoint)];
    if (lostRun === undefined && !wasOffline) return { reading };

    const deadline = performance.now() + OFFLINE_LEASE_MS;
    const hasPublished = lostRun !== undefined && (await this.#publisher.awaitLiveEvent(this.#name, lostRun));
    this.#record = undefined;
    await this.#awaitCheckpoint((checkpoint) => !isAnsweringOffline(checkpoint), deadline);
    const next = await this.#read(options);
    const hasReconnected = wasOffline && next.checkpoint.offlineAt === undefined;
    return { reading: next, liveLostRun: hasPublished || hasReconnected ? lostRun : undefined };
  }

  /**
   * Loads the record until its checkpoint passes a test, or until `deadline`.
   * @param {(checkpoint: import("./checkpoint.js").Checkpoint | undefined) => boolean} isReady @param {number} deadline
   */
  async #awaitCheckpoint(isReady, deadline) {
    while (!isReady(checkpointOf(await this.#load())) && performance.now() < deadline) {
      await pause(RECORD_CHECK_MS);
      this.#record = undefined;
    }
  }

  /** Stores the whole conversation in the relay. Returns false if another server was first. @param {Reading} reading */
  async #restore(reading) {
    const { stored, salvage } = await this.#snapshotOf(reading);
    const cutOff = new Set([...reading.checkpoint.cutOff, ...(salvage.length ? [stored[stored.length - 1].id] : [])]);
    const checkpoint = { ...reading.checkpoint, messages: stored.length, cutOff: [...cutOff], anchor: undefined };
    const saved = await this.#write({ record: reading.record, messages: stored, checkpoint });
    const turn = saved && (await this.#publisher.beginRestoration(reading.position));
    if (!saved || !turn) return false;

    const [first, ...rest] = payloadsOf(stored, cutOff).map((payload) => ({ ...payload, restored: saved.version }));
    await importMessages(turn, [{ ...first, restores: rest.length + 1, incomplete: checkpoint.incomplete }, ...rest]);
    return true;
  }

  /** Writes a record's next version, if anything has changed. Returns the record, or `undefined` after a conflict. @param {Update} update */
  async #write({ record, messages, checkpoint }) {
    const isUnchanged = isSameJson(checkpoint, record.checkpoint) && isSameJson(messages, record.messages);
    if (isUnchanged || !messages.length) return record;
    const next = { version: record.version + 1, messages, checkpoint };
    return (await this.#put(next)) ? next : undefined;
  }

  /** @param {ChatRecord} record */
  async #put(record) {
    const isSaved = await this.#database.save(this.#name, record);
    this.#record = isSaved ? record : undefined;
    this.#conflicts = isSaved ? 0 : this.#conflicts + 1;
    if (this.#conflicts >= SAVE_ATTEMPTS) throw new Error(`cannot save ${this.#name}: the store refuses each version`);
    return isSaved;
  }

  /** @param {Reading} reading @returns {Promise<Snapshot>} */
  async #snapshotOf(reading) {
    const { conversation, position, messages, checkpoint } = reading;
    const salvaged = await salvageAnswer(messages, openTurnOf(reading), this.#sdk);
    return { conversation, position, ...salvaged, hasOlder: false, incomplete: checkpoint.incomplete === true };
  }
}

/**
 * Returns the events of this server's turn, without the newest ones that may still be on their way to the relay,
 * unless the record has them.
 * @param {Turn | undefined} turn @param {Conversation} conversation @param {ChatRecord} record
 */
function ownEventsOf(turn, conversation, record, confirmedEvents = Infinity) {
  if (!turn) return undefined;
  const last = checkpointOf(record)?.last;
  const arrivedSeq = conversation.turn(turn.run)?.events.at(-1)?.seq ?? -1;
  const knownSeq = Math.max(arrivedSeq, last?.run === turn.run ? last.seq : -1);
  return turn.storedEvents?.filter(({ seq = 0 }, index) => index < confirmedEvents || seq <= knownSeq);
}

/** Returns the open turn, unless it has stalled. @param {Reading} reading */
function runningTurnOf(reading) {
  const open = openTurnOf(reading);
  return open && open.silentMs < reading.conversation.silenceMs ? open : undefined;
}

/** Returns the run of the record's last turn, if that may still be running although the relay has lost it. @param {Reading} reading */
function lostRunOf(reading) {
  const { last } = reading.checkpoint;
  if (!last || last.type.startsWith("run.") || !mayStoreMore(last) || runningTurnOf(reading)) return undefined;
  return reading.conversation.turn(last.run)?.events.at(-1)?.seq === last.seq ? undefined : last.run;
}

/** Returns the relay's open turn, unless the record knows its end or a newer turn, as it does after a backup. @param {Reading} reading */
function openTurnOf({ conversation: { openTurn }, checkpoint: { last } }) {
  const newest = openTurn?.events.at(-1);
  if (!newest || !last || !isAfter(last, keyOf(newest))) return openTurn;
  const isOver = last.run !== newest.run || last.type.startsWith("run.");
  // The relay's live events are older than the saved steps, so there is nothing to salvage.
  if (!isOver) openTurn?.freeLive();
  return isOver ? undefined : openTurn;
}
