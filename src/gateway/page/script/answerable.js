// @ts-check
// Finds the questions that can be answered now, with a few small requests whose size does not depend on the history.
// The page shows these before it loads anything else. That load finds every question that this search misses.
/* global CLOSED_BY, Questions, comparePositions, draw, eventsOf, inbox, isFilterable, parseEvent, state */
/* exported offerEarly, showAnswerable */

/** The search covers at most this many sessions and questions. It reads at most `outline` events to find their ids. */
const ANSWERABLE = { sessions: 10, questions: 10, outline: 600 };
/** Events per request for an outline: a session's questions and their ends, without payloads. */
const OUTLINE_PAGE = 40;
/** If more sessions have an agent than the search covers, it chooses among this many recently active ones. */
const RANKED_SESSIONS = 200;

const ANSWER_TYPES = [...CLOSED_BY.keys()].filter((type) => type.startsWith("attention."));
const RUN_END_TYPES = [...CLOSED_BY.keys()].filter((type) => type.startsWith("run."));
const OUTLINE = { type: ["attention.requested", ...CLOSED_BY.keys()] };

class AnswerableSearch {
  outlineLeft = ANSWERABLE.outline;

  /** @param {RelayClient} client @param {AbortSignal} signal */
  constructor(client, signal) {
    this.client = client;
    this.signal = signal;
  }

  /** Returns a session's latest matching events. @param {string} session @param {import("../client.js").PageQuery} query */
  async read(session, query) {
    return eventsOf(await this.client.history(session, { limit: 1, ...query, signal: this.signal }));
  }

  /** Returns a question and the events that can have closed it, oldest first. @param {string} session @param {string} id */
  async readQuestion(session, id) {
    const [request] = isFilterable(id) ? await this.read(session, { filter: { type: "attention.requested", id } }) : [];
    if (!request) return [];
    const run = request.run && isFilterable(request.run) ? request.run : undefined;
    const ends = await Promise.all([
      this.read(session, { filter: { type: ANSWER_TYPES, subject: id }, limit: 10 }),
      this.read(session, { filter: { type: ANSWER_TYPES, cause: id }, limit: 10 }),
      this.read(session, { filter: { type: RUN_END_TYPES, run }, capture: "none" }),
      this.read(session, { filter: { type: "session.ended" }, capture: "none" }),
    ]);
    return [request, ...ends.flat()].sort(comparePositions);
  }

  /** Returns a session's latest event, whose `epoch` shows whether the agent has restarted. @param {string} session */
  readLatest(session) {
    return this.read(session, { capture: "none" });
  }

  /** Returns the event that names a session, if there is one. @param {string} session */
  readName(session) {
    return this.read(session, { filter: { type: "session.started" } });
  }

  /** Returns the questions that seem to be open, the newest first. @param {string[]} served The sessions that have an agent. */
  async candidates(served) {
    const sessions = served.length > ANSWERABLE.sessions ? await this.mostLikely(served) : served;
    const found = await Promise.all(sessions.map((session) => this.unclosed(session)));
    return found.flat().sort((a, b) => b.ms - a.ms).slice(0, ANSWERABLE.questions);
  }

  /** Chooses the sessions to search. Those whose outline ends with a question come first. @param {string[]} served */
  async mostLikely(served) {
    const { sessions } = await this.client.sessions({ filter: OUTLINE, capture: "none", limit: RANKED_SESSIONS, signal: this.signal });
    const names = new Set(served);
    const latest = sessions.filter(({ session }) => names.has(session)).map(({ latest }) => parseEvent("", latest));
    const isAsking = (/** @type {AepEvent} */ { type }) => Number(type === "attention.requested");
    latest.sort((a, b) => isAsking(b) - isAsking(a));
    return latest.slice(0, ANSWERABLE.sessions).map(({ session = "" }) => session);
  }

  /** Reads a session's outline backwards until it has questions without an end, and returns those. @param {string} session */
  async unclosed(session) {
    /** @type {AepEvent[]} */
    const outline = [];
    /** @type {string | null | undefined} */
    let before;
    while (before !== null && this.outlineLeft > 0) {
      const page = await this.client.history(session, { filter: OUTLINE, capture: "none", limit: OUTLINE_PAGE, before, signal: this.signal });
      this.outlineLeft -= page.events.length || 1;
      outline.unshift(...eventsOf(page));
      before = page.next;
      const questions = new Questions();
      for (const event of outline) questions.apply(event);
      const open = questions.open.filter(({ isInferred }) => !isInferred);
      if (open.length) return open.reverse();
    }
    return [];
  }
}

/** Shows the linked question, and then those of the connected agents. @param {Follower} follower @param {AbortSignal} signal */
async function showAnswerable(follower, signal) {
  const search = new AnswerableSearch(follower.client, signal);
  // One question at a time, so that the first one has a slow link to itself.
  const show = async (/** @type {{session: string, id: string}} */ { session, id }) => {
    if (follower.sessions.byName.get(session)?.questions.byId.has(id)) return;
    const [events, latest] = await Promise.all([search.readQuestion(session, id), search.readLatest(session)]);
    signal.throwIfAborted();
    for (const event of latest) follower.sessions.apply(event);
    const live = follower.overtaking?.filter((event) => event.session === session) ?? [];
    for (const event of [...events, ...live]) follower.applyEarly(event);
    await offerEarly(follower, session, id);
    for (const event of await search.readName(session)) follower.sessions.apply(event);
  };
  await Promise.all([follower.roster.poll(), inbox.linked && show(inbox.linked)]);
  for (const question of await search.candidates([...follower.roster.bySession.keys()])) await show(question);
  // On a slow device, the next frame would wait behind the load that follows.
  if (performance.now() >= state.pressedUntil) draw();
}

/**
 * Shows a question before the replay has ended. Resolves when its card is complete.
 * @param {Follower} follower @param {string} name @param {string} id
 */
async function offerEarly(follower, name, id) {
  const session = follower.sessions.byName.get(name);
  const question = session?.questions.byId.get(id);
  // Only the replay shows whether a wait in the terminal is over.
  if (!session || !question || question.isInTerminal || question.isContinued) return;
  session.questions.expire(session.epoch);
  if (!question.closed) follower.hold(question);
  if (!question.closed || inbox.isLinked(question)) await inbox.add(question);
}
