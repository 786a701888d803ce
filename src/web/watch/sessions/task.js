// @ts-check
// The rule that chooses a session's task for the list, its search, the cards and the summary.
import { HOOK_AGENTS, quotedTask } from "../base/hooks.js";
import { comparePositions, laterOf } from "../base/state.js";
import { asText } from "../../shared/event.js";
/** @import { Position } from "../base/state.js" */
/** @import { AepEvent } from "../../shared/event.js" */

/** A shorter prompt, such as "go on", continues the task instead of replacing it. Hooks apply the same rule. */
const TASK_BYTES = 30;
/** The slash commands that state a task however short they are. */
const TASK_COMMAND = /^\/(goal |review)/;
/** Maximum characters of a prompt in the list and on a card. This exceeds the length of a hook's quote. */
const EXCERPT_CHARS = 300;
/** Maximum characters of a prompt that are examined for its excerpt. */
const EXAMINED_CHARS = 4000;

/** @typedef {Position & {run?: string, excerpt: string, statesTask: boolean}} TaskText A prompt, or a hook's quote of one. */

/** Returns the start of a text, on one line. @param {string} text */
const excerptOf = (text) => text.slice(0, EXAMINED_CHARS).replace(/\s+/g, " ").trim().slice(0, EXCERPT_CHARS);

/** Returns the prompt with which an event starts a run. @param {AepEvent} event @returns {TaskText | undefined} */
export function promptIn({ type, agent, data, epoch, seq, run }) {
  const excerpt = type === "run.started" && excerptOf(asText(data.prompt) ?? "");
  if (!excerpt) return undefined;

  const isLong = excerpt.length >= TASK_BYTES || new TextEncoder().encode(excerpt).length >= TASK_BYTES;
  // Coding agents submit their own messages in tags, such as `<task-notification>`.
  const isFromAgent = HOOK_AGENTS.includes(agent) && excerpt.startsWith("<");
  return { epoch, seq, run, excerpt, statesTask: TASK_COMMAND.test(excerpt) || (isLong && !isFromAgent) };
}

/** Returns the task that a hook quotes in an event. @param {AepEvent} event @returns {TaskText | undefined} */
export function quoteIn(event) {
  const excerpt = excerptOf(quotedTask(event));
  return excerpt ? { epoch: event.epoch, seq: event.seq, excerpt, statesTask: true } : undefined;
}

/** Returns whether a quote is all of a prompt, or its shortened start. @param {TaskText} quote @param {TaskText} prompt */
const isQuoteOf = ({ excerpt }, prompt) =>
  excerpt.endsWith("…") ? prompt.excerpt.startsWith(excerpt.slice(0, -1)) : prompt.excerpt === excerpt;

/**
 * Returns the latest prompt or quote that states a task, or else the first prompt.
 * @template {TaskText} T
 * @param {T[]} prompts The main agent's prompts, oldest first.
 * @param {T | undefined} quote The latest quote. It stands for its prompt, unless the relay has evicted that.
 */
export function chooseTask(prompts, quote) {
  const stating = prompts.findLast(({ statesTask }) => statesTask);
  if (!quote || (stating && comparePositions(stating, quote) > 0)) return stating ?? prompts.at(0);

  return prompts.findLast((prompt) => isQuoteOf(quote, prompt)) ?? quote;
}

/** Keeps only the texts that can be a session's task. Events may be applied in any order, and more than once. */
export class TaskCandidates {
  /** The first prompt. @type {TaskText | undefined} */
  first;
  /** The main agent's latest prompt that states a task. @type {TaskText | undefined} */
  stating;
  /** The latest prompt that states a task, but may be a subagent's. @type {TaskText | undefined} */
  doubtful;
  /** The latest quote. @type {TaskText | undefined} */
  quote;
  /** The start of the latest run. @type {Position | undefined} */
  start;
  /** The start of the latest subagent. @type {Position & {run?: string} | undefined} */
  spawn;
  /** Up to here, the task is known from the session's consecutive runs. @type {Position | undefined} */
  settled;

  /** @param {AepEvent} event */
  apply(event) {
    const { type, epoch, seq, run } = event;
    if (type === "run.started") this.start = laterOf(this.start, { epoch, seq });
    if (type === "delegation.subagent.started") this.addSpawn({ epoch, seq, run });

    const quote = quoteIn(event);
    if (quote) this.quote = laterOf(this.quote, quote);

    const prompt = promptIn(event);
    if (prompt) this.addPrompt(prompt, run);
  }

  /** @param {Position & {run?: string}} spawn */
  addSpawn(spawn) {
    this.spawn = laterOf(this.spawn, spawn);
    if (!this.stating || this.isKnownAt(this.stating) || comparePositions(this.stating, spawn) < 0) return;

    this.doubtful = laterOf(this.doubtful, this.stating);
    this.stating = undefined;
  }

  /** @param {TaskText} prompt @param {string | undefined} run */
  addPrompt(prompt, run) {
    const { spawn } = this;
    const isDelegated = run !== undefined && spawn?.run === run && comparePositions(spawn, prompt) < 0;
    if (isDelegated) return;

    if (!this.first || comparePositions(prompt, this.first) < 0) this.first = prompt;
    if (!prompt.statesTask || this.isKnownAt(prompt)) return;

    if (spawn) this.doubtful = laterOf(this.doubtful, prompt);
    else this.stating = laterOf(this.stating, prompt);
  }

  /** Adopts the task that the session's runs up to `position` show. @param {TaskText | undefined} task @param {Position} position */
  settle(task, { epoch, seq }) {
    if (this.settled && comparePositions(this.settled, { epoch, seq }) > 0) return;

    this.settled = { epoch, seq };
    if (!task?.statesTask || (this.stating && comparePositions(this.stating, this.settled) > 0)) return;

    // The copy leaves out the event, which can be large.
    this.stating = { epoch: task.epoch, seq: task.seq, run: task.run, excerpt: task.excerpt, statesTask: true };
  }

  /** Returns whether no event up to this position can change the task. @param {Position} position */
  isKnownAt(position) {
    return [this.quote, this.settled].some((known) => known && comparePositions(known, position) >= 0);
  }

  /** Whether only the session's history can tell if a prompt has replaced the task. */
  get isInDoubt() {
    return !!this.doubtful && !this.isKnownAt(this.doubtful);
  }

  get current() {
    const prompts = [this.first, this.stating].flatMap((prompt) => prompt ?? []);
    return chooseTask(prompts, this.quote);
  }

  /** The start of the task, or "". */
  get text() {
    return this.current?.excerpt ?? "";
  }

  /** Returns the start of a question's task, or "" if a later run has replaced it. @param {Position & {run?: string}} question */
  textFor(question) {
    const { current, first, start, spawn } = this;
    const { run } = question;
    const own = run === undefined ? undefined : [current, first].find((prompt) => prompt?.run === run);
    if (own) return own.excerpt;
    if (!current || current.excerpt === first?.excerpt) return this.text;

    // If the latest run has stated the task, a question of another run belongs to an earlier task, or to a subagent.
    const isOfEarlierRun = run !== undefined && !spawn && start && !comparePositions(start, current);
    return isOfEarlierRun || comparePositions(current, question) > 0 ? "" : current.excerpt;
  }
}
