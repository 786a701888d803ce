// @ts-check
// The card that shows one question and sends its answer.
//
// The buttons of a card stay in place while its answer is in flight. When the question closes, the card collapses to a
// line, unless the agent may lack what the user entered.
import { RelayError } from "../../library/client/relay-error.js";
import { ConfirmingButton } from "../base/confirmation.js";
import { redraw } from "../base/frames.js";
import { messageOf } from "../base/history.js";
import { isHookForm, isHookPermission, quotedTask } from "../base/hooks.js";
import { relayNow, state } from "../base/state.js";
import { RESPOND } from "../base/types.js";
import { cell, el, setText } from "../../shared/elements.js";
import { asText } from "../../shared/event.js";
import { checkSignOn } from "../../shared/link.js";
import { oneLine, revealed } from "../../shared/text.js";
import { localTime, member, span } from "../../shared/words.js";
import { detailsOf, renderDetails, showsArguments, showsQuestions } from "./details.js";
import { firstLine, itemsOf, renderField, renderLabel, renderLineBox } from "./fields.js";
import { withExactNumbers } from "./numbers.js";
import { placeOf, renderPrompt } from "./prompt.js";
import { verdictOf } from "./verdict.js";
/** @import { Channel } from "../base/channel.js" */
/** @import { Session } from "../sessions/sessions.js" */
/** @import { AepEvent } from "../../shared/event.js" */
/** @import { Field, Item } from "./fields.js" */
/** @import { Question } from "./questions.js" */
/** @import { SentAnswer } from "./verdict.js" */

/** Maximum characters of a question's data. A larger question is never shown in part. */
const QUESTION_CHARS = 1_000_000;

/** Maximum characters of a directory or a branch in a card's heading. A longer one stays in the request. */
const PLACE_CHARS = 200;

/** The statuses with which the relay, or a proxy that forwards only reads, refuses every dismissal of this user. */
const REFUSED_STATUSES = [403, 404, 405];

/** A card shows the time left below this number of milliseconds, and otherwise how long it has waited. */
const DEADLINE_NEAR_MS = 15 * 60_000;
/** The time left is highlighted below this number of milliseconds. */
const URGENT_MS = 15_000;

/** The ids of the options that grant and refuse a request. */
const GRANTS = /^(allow|approve|accept|yes)($|[-_])/i;
const REFUSES = /^(deny|reject|decline)($|[-_])|^no$/i;
/** The ids of the options that refuse only this request, unlike `deny_always`. Enter may choose no other. */
const REFUSES_ONCE = /^(deny|reject|decline|no)([-_]once)?$/i;

const REASON_HINT = "Your text is sent only with Deny. Clear it to allow.";
const BLANK_HINT = "Nothing was sent, because the text is blank.";
const ENTRIES_HINT = "Every button sends what you have entered.";
const DISMISSAL_WARNING = "The agent gets no answer, and may still be waiting for one.";

/** Renders the fields of a form that only the terminal can answer. @param {Record<string, unknown>} data @returns {HTMLElement[]} */
function renderForm(data) {
  const fields = itemsOf(data.fields).map((spec) => renderField(spec).element);
  return fields.length ? [el("fieldset", { disabled: true }, ...fields)] : [];
}

/** Returns whether any part of an element is in the window. @param {Element} element */
export function isOnScreen(element) {
  const { top, bottom } = element.getBoundingClientRect();
  return bottom > 0 && top < innerHeight;
}

export class QuestionCard {
  /** The answers that the user has sent from this card, oldest first. @type {SentAnswer[]} */
  sent = [];
  /** The fields of a form. @type {Field[]} */
  fields = [];
  /** The box for the text of a question that is not a form. @type {HTMLTextAreaElement | undefined} */
  textBox;
  /** The JSON of the entries when they were last sent. */
  sentEntries = "{}";
  /** Whether the user has last pressed "Send answer". An option such as Cancel needs no required field. */
  needsWholeForm = false;
  /** Whether an option is sent without the entries, which the agent would reject beside it. */
  sendsOptionAlone = false;
  /** Whether the question has closed, and the controls only show what the user entered. */
  isFrozen = false;
  /** Whether the user has acknowledged that the agent may lack the entries. */
  isAcknowledged = false;
  /** Why this question can never be answered from the page, or "". */
  obstacle = "";
  /** Whether the card has its request and its controls. */
  isFilled = false;
  /** Resolves when it has them. @type {Promise<void> | undefined} */
  filling;
  /** @type {Session | undefined} */
  session;
  /** Where a hook's request runs, and the lines of the prompt that say so. @type {{directory: string, branch?: string, lines: HTMLElement[]} | undefined} */
  place;
  /** What the status line says while it has nothing else to say. */
  hint = "";
  /** Whether the user has typed text that the agent would receive only with a denial. */
  hasReason = false;
  /** The option that Enter sends with the typed text, if the request is for a permission. @type {Item | undefined} */
  denial;
  /** Whether the user has tried to send a blank text, and has not typed since. */
  isBlank = false;
  /** Why the last dismissal has failed, or "". */
  dismissalError = "";
  /** @type {HTMLElement} */
  sessionLink = el("a");
  /** @type {HTMLElement} */
  task = cell("task");
  /** @type {HTMLElement} */
  about = cell("about dim");
  /** @type {HTMLElement} */
  time = cell("left");
  /** @type {HTMLElement} */
  request = el("div", { className: "request" });
  /** @type {HTMLFieldSetElement} */
  controls = el("fieldset");
  /** @type {HTMLElement} */
  status = el("div", { className: "status", role: "status", tabIndex: -1 });
  dismiss = new ConfirmingButton("Dismiss", "Dismiss for everybody?", () => this.sendDismissal().then(redraw));
  /** @type {HTMLElement} */
  acknowledge = el("button", { type: "button", className: "acknowledge", hidden: true }, "Close");
  /** @type {HTMLElement} */
  footer = el("div", { className: "answer" }, this.controls, this.status, this.dismiss.element, this.acknowledge);

  /**
   * @param {Question} question @param {Channel} channel @param {(session: string) => void} onSelect
   * @param {(element: Element) => void} reveal Scrolls an element into the window.
   */
  constructor(question, channel, onSelect, reveal) {
    this.reveal = reveal;
    this.question = question;
    this.channel = channel;
    this.sessionLink.setAttribute("href", `#${new URLSearchParams({ session: question.session })}`);
    this.sessionLink.onclick = (event) => {
      event.preventDefault();
      if (state.view?.name !== question.session) onSelect(question.session);
      document.getElementById("line-title")?.scrollIntoView({ block: "nearest" });
    };
    Object.assign(this.dismiss.element, { className: "dismiss", title: "Close this question for everybody, without an answer" });
    this.acknowledge.onclick = () => {
      this.isAcknowledged = true;
      redraw();
    };
    const heading = el("h3", {}, this.sessionLink, this.task, this.about, this.time);
    /** @type {HTMLFormElement} */
    this.element = el("form", { className: "question", tabIndex: -1, noValidate: true }, heading, this.request, this.footer);
  }

  /** The latest answer's command. */
  get attempt() {
    return this.sent.at(-1)?.attempt;
  }

  /** What the user has entered, as the members of an answer. */
  get entries() {
    const values = this.fields.map((field) => [field.id, field.value()]).filter(([, value]) => value !== undefined);
    return { text: this.textBox?.value || undefined, values: values.length ? Object.fromEntries(values) : undefined };
  }

  /** Whether the controls hold entries that have not been sent. */
  get hasDraft() {
    return !["{}", this.sentEntries].includes(JSON.stringify(this.entries));
  }

  /** What became of the user's entries, once the question has closed. */
  get verdict() {
    return this.question.closed ? verdictOf(this.sent, this.question.ending, this.hasDraft) : undefined;
  }

  /** Whether the card stays whole although its question has closed, because the agent may lack the user's entries. */
  get isUnsettled() {
    return this.controls.parentNode !== null && !this.isAcknowledged && (this.verdict?.kind ?? "received") !== "received";
  }

  /**
   * Adds the request and the controls.
   * @param {AepEvent | undefined} cause
   * @param {AepEvent | undefined} published The request with its original text, if the question's own copy lacks that.
   */
  fill(cause, published) {
    const { event, isInTerminal, deadline, closed } = this.question;
    if (!event || closed) return;
    const request = withExactNumbers(published ?? event);
    this.isFilled = true;
    const { agent, subject, data, oddData, attributes, ms } = request;
    const facts = [`${agent} asks`, asText(data.kind), subject];
    this.about.append(revealed(facts.filter(Boolean).join(" · ").slice(0, QUESTION_CHARS)));
    this.time.title = `Asked ${localTime(ms).slice(0, -4)}${deadline ? `, expires ${localTime(deadline).slice(0, -4)}` : ""}`;
    this.element.classList.toggle("terminal", isInTerminal);
    if (isInTerminal) this.obstacle = `Waiting in the terminal. ${asText(data.terminal_reason) || "Answer in the agent's own interface."}`;
    else if (Array.isArray(data.respond_via) && data.respond_via.includes("oob")) this.hint = "You can also answer in the terminal.";

    if (this.question.isTruncated) {
      this.obstacle = "The relay no longer has the text of this large question. Answer it in the agent or with aep-relay send.";
      return;
    }
    const call = cause?.type === "tool.requested" ? withExactNumbers(cause).data : undefined;
    const args = call?.args ?? call?.args_redacted;
    const content = JSON.stringify([subject, data, oddData, args]);
    if (content.length > QUESTION_CHARS) {
      this.obstacle = "This question is too large to show in full. Answer it in the agent or with aep-relay send.";
      return;
    }
    const prompt = data.prompt ?? oddData ?? "";
    const text = asText(prompt) ?? JSON.stringify(prompt);
    const details = detailsOf(request, isInTerminal);
    const tool = asText(member(cause?.data, "tool.name")) ?? "tool";
    if (args !== undefined && !showsArguments(text, args) && !showsQuestions(data.fields, args))
      details.push([tool === subject ? "arguments" : `${tool} arguments`, args]);
    this.request.append(...renderPrompt(text, request, content));
    const place = placeOf(text, request, content);
    const lines = /** @type {HTMLElement[]} */ ([...this.request.querySelectorAll("pre:last-child:not(.command) > span")]).slice(place?.branch ? -2 : -1);
    if (place && lines[0]?.textContent?.startsWith("Working directory: ")) this.place = { ...place, lines };
    if (details.length) this.request.append(renderDetails(details));
    if (isInTerminal) return void this.request.append(...renderForm(data));
    if (attributes.capture === "metadata" || attributes.capture === "none")
      this.request.append(el("p", { className: "caution" }, "This question carries only metadata, so it may not show all that you approve."));
    this.sendsOptionAlone = isHookForm(request);
    this.renderControls(data);
    if (new Set(this.fields.map(({ id }) => id)).size < this.fields.length)
      this.obstacle = "Two fields of this form have the same id, so an answer cannot carry both. Answer it in the agent.";
    if (isHookPermission(request)) this.reserveReplyForDenial();
  }

  /** Disables Allow while it has text that Allow would drop. */
  reserveReplyForDenial() {
    const reply = /** @type {HTMLTextAreaElement | null} */ (this.controls.querySelector(".reply"));
    const allow = /** @type {HTMLButtonElement} */ (this.controls.querySelector(".grant"));
    if (!reply) return;

    reply.oninput = () => {
      this.hasReason = reply.value.trim() !== "";
      allow.disabled = this.hasReason;
      this.updateStatus();
    };
  }

  /** @param {Record<string, unknown>} data */
  renderControls(data) {
    const options = itemsOf(data.options);
    const buttons = el("div", { className: "choices" });
    for (const { id, label } of options) {
      const className = GRANTS.test(id) ? "grant" : REFUSES.test(id) ? "refuse" : "";
      buttons.append(el("button", { type: "button", className, onclick: () => this.send(firstLine(label), id) }, ...renderLabel(label)));
    }

    this.fields = itemsOf(data.fields).map(renderField);
    const entriesHint = el("p", { className: "entries-hint" }, ENTRIES_HINT);
    const isConfirmation = this.sendsOptionAlone && !this.fields.length && options.length > 0;
    const hasReply = !this.fields.length && data.kind !== "input" && options.length > 0 && !isConfirmation;
    if (hasReply) {
      // Text alone neither grants nor refuses a permission.
      if (data.kind === "permission") this.denial = options.find(({ id }) => REFUSES_ONCE.test(id));
      const hint = this.denial ? "To deny with a reason, type it and press Enter" : "Or type a reply and press Enter";
      const placeholder = this.denial ? "Deny because…" : "Or reply…";
      this.textBox = Object.assign(renderLineBox("reply", "send"), { ariaLabel: hint, title: hint, placeholder });
      this.textBox.classList.toggle("reason", !!this.denial);
      buttons.append(this.textBox);
    } else if (!isConfirmation) {
      const shown = this.fields.length ? this.fields : [renderField({ id: "text", label: "Your answer", required: !options.length })];
      for (const { element } of shown) this.controls.append(element);
      if (!this.fields.length) this.textBox = Object.assign(this.controls.getElementsByTagName("textarea")[0], { required: !options.length });
      buttons.prepend(el("button", { className: "main" }, "Send answer"));
      if (options.length && !this.sendsOptionAlone) buttons.prepend(entriesHint);
    }
    // Buttons stay in view while a long request scrolls. Fields could fill the screen.
    this.footer.classList.toggle("pinned", hasReply || isConfirmation);
    this.controls.append(buttons);

    this.controls.oninput = () => {
      this.isBlank = false;
      // The browser keeps showing a message until the control is valid.
      for (const field of this.fields) field.validate(this.needsWholeForm);
      entriesHint.classList.toggle("shown", JSON.stringify(this.entries) !== "{}");
      // A box or a hint that grows moves the cards below it.
      redraw();
    };
    this.controls.onkeydown = (event) => this.onKeyDown(event);
    this.element.onsubmit = (event) => {
      event.preventDefault();
      if (this.fields.length) return this.send("Your answer");

      const name = this.denial ? firstLine(this.denial.label) : hasReply ? "Your reply" : "Your answer";
      if (this.textBox?.value.trim()) return this.send(name, this.denial?.id);
      if (!this.element.reportValidity()) return;

      this.isBlank = true;
      this.textBox?.focus();
      this.updateStatus();
    };
  }

  /** Makes Enter send a reply. In a form, it moves on to the next field, because the form may be half filled. @param {KeyboardEvent} event */
  onKeyDown(event) {
    // An input method uses Enter to confirm composed text. Safari marks that only with the key code.
    if (event.key !== "Enter" || event.isComposing || event.keyCode === 229) return;

    const target = /** @type {HTMLElement} */ (event.target);
    // A held key would go on to press the button that gets the focus.
    if (event.repeat && target.matches("button")) return event.preventDefault();
    if (!target.matches(event.shiftKey ? "input" : "input, .reply, [enterkeyhint=next]")) return;

    event.preventDefault();
    if (target === this.textBox) return this.element.requestSubmit();
    const next = this.fields.find(({ element }) => element.contains(target))?.element.nextElementSibling;
    /** @type {HTMLElement | null | undefined} */ (next?.querySelector("input, textarea, button"))?.focus();
  }

  /** Sends an option and the user's entries, unless one of those is invalid. @param {string} name @param {string} [option] */
  send(name, option) {
    this.needsWholeForm = option === undefined;
    const hasEntries = this.needsWholeForm || !this.sendsOptionAlone;
    for (const field of this.fields) field.validate(this.needsWholeForm);
    if (hasEntries && !this.element.reportValidity()) return;

    const entries = hasEntries ? this.entries : { text: undefined, values: undefined };
    const answer = { option, ...entries, values: entries.values ?? (this.fields.length && option === undefined ? {} : undefined) };
    // Typed text is not redacted. Marking it `full` lets capture ceilings hide it from other subscribers.
    const capture = entries.text || (hasEntries && this.fields.some((field) => field.hasText())) ? "full" : "metadata";
    const { id } = this.question;
    const attributes = { type: RESPOND, subject: id, cause: id, capture, data: { answer } };
    this.sent.push({ name, answer, fields: this.fields, attempt: this.channel.send(name, attributes, this.attempt) });
    this.sentEntries = JSON.stringify(this.entries);
    this.isBlank = false;
    this.updateStatus();
    // The buttons can be at the window's edge, with the status line below it. A later result must not scroll.
    this.reveal(this.status);
  }

  /** Dismisses the question for everybody, or only in this browser if the user may not do that. */
  async sendDismissal() {
    const { session, ids: [id], event } = this.question;
    try {
      await this.channel.roster.client.dismiss({ session, id, agent: event?.agent });
      this.session?.questions.dismiss(id);
    } catch (error) {
      const isRefused = error instanceof RelayError && REFUSED_STATUSES.includes(error.status);
      // A proxy's refusal may last only until the user signs in.
      const isSignedOut = checkSignOn();
      if (isRefused && !(await isSignedOut)) this.session?.questions.hide(this.question);
      else this.dismissalError = `✕ Not dismissed: ${messageOf(error)}.`;
    }
  }

  /** Names the session of an open question, without repeating the agent, the directory or the branch. */
  showName() {
    const { session, place, question } = this;
    const name = session ? session.givenName || session.shortName : question.session;
    if (!place) return setText(this.sessionLink, name);
    const branch = place.branch ? ` (${place.branch})` : "";
    const folder = place.directory.split("/").findLast(Boolean) ?? "/";
    // A session that is named after its directory gets the request's whole path and its current branch instead.
    const isFolder = name.startsWith(folder) && /^( \(.*\))?$/.test(name.slice(folder.length));
    // Only the request shows masks, invisible characters and very long text properly.
    const isPlain = place.lines.every((line) => !line.querySelector("mark") && Number(line.textContent?.length) < PLACE_CHARS);
    const isMoved = isFolder && isPlain;
    for (const line of place.lines) line.hidden = isMoved;
    this.sessionLink.classList.toggle("place", isMoved);
    if (isMoved) setText(this.sessionLink, place.directory + branch);
    else setText(this.sessionLink, branch && name.endsWith(branch) ? name.slice(0, -branch.length) : name);
  }

  /** Shows the task for which the agent asked, unless the session's name already says so. */
  showTask() {
    const { question } = this;
    const task = (question.event && quotedTask(question.event)) || (this.session?.task.textFor(question) ?? "");
    setText(this.task, task === this.sessionLink.textContent ? "" : task);
    this.task.title = this.task.textContent ?? "";
  }

  /** Refreshes the heading, and collapses the card if its question has closed. @param {Session | undefined} session */
  update(session) {
    const { closed, deadline, ms, gist, ending } = this.question;
    this.session = session ?? this.session;
    const title = this.session?.title ?? this.question.session;
    this.element.ariaLabel = oneLine(`${title}: ${gist}`);
    const left = deadline - relayNow();
    const isNear = left < DEADLINE_NEAR_MS;
    this.time.classList.toggle("dim", !isNear);
    setText(this.time, isNear ? `${span(Math.max(0, left), true)} left` : `waiting ${span(Math.max(0, relayNow() - ms), true)}`);
    this.time.classList.toggle("urgent", left < URGENT_MS);
    if (!closed) {
      this.showName();
      this.showTask();
      return;
    }

    if (this.isUnsettled) return this.freeze();
    setText(this.sessionLink, title);
    this.element.className = ending?.isDenial ? "question closed denied" : "question closed";
    setText(this.about, gist);
    for (const part of [this.task, this.time, this.request, this.controls, this.dismiss.element, this.acknowledge]) part.remove();
    this.updateStatus();
  }

  /** Keeps the card of a closed question whole. Its text can be copied, but nothing can be changed or sent. */
  freeze() {
    this.isFrozen = true;
    if (this.controls.contains(document.activeElement) && !document.activeElement?.matches("textarea")) this.status.focus({ preventScroll: true });
    for (const control of this.controls.querySelectorAll("input, button")) control.toggleAttribute("disabled", true);
    for (const box of this.controls.querySelectorAll("textarea")) box.readOnly = true;
    this.element.onsubmit = (event) => event.preventDefault();
    this.element.classList.add("unsettled");
    this.time.remove();
    this.acknowledge.hidden = false;
  }

  /** Refreshes the status line, and enables the controls if an answer can be sent. */
  updateStatus() {
    const { closed, ending } = this.question;
    const isSent = this.attempt?.state === "sent" || this.attempt?.state === "accepted";
    const silence = this.session?.isSilent && `No event for ${span(relayNow() - this.session.lastMs, true)}. The agent has probably stopped.`;
    const obstacle = closed || isSent ? "" : silence || this.obstacle || (ending && "This question is closing…") || this.channel.obstacle(RESPOND);
    const { verdict } = this;
    const own = (closed ? verdict?.text : this.attempt?.status) ?? "";
    const isDisabled = isSent || !!closed || !!obstacle;
    this.status.classList.toggle("missed", closed ? verdict?.kind === "missed" : !!this.attempt && !isSent);
    // A control that is disabled loses the focus.
    if (isDisabled && !this.isFrozen && this.controls.contains(document.activeElement)) this.status.focus({ preventScroll: true });
    this.controls.disabled = isDisabled && !this.isFrozen;

    // An agent that was killed never closes its question.
    const canDismiss = !closed && (this.obstacle || (obstacle && this.channel.isDeserted));
    this.dismiss.element.hidden = !canDismiss;
    if (!canDismiss) this.dismiss.setAsking(false);

    const hiddenPixels = this.request.scrollHeight - this.request.clientHeight;
    // The keyboard must reach a request that scrolls within its card.
    if (hiddenPixels) this.request.tabIndex = 0;
    const end = this.request.getBoundingClientRect().bottom + hiddenPixels - this.request.scrollTop;
    const isCovered = !isDisabled && end > this.footer.getBoundingClientRect().top + 1;
    this.footer.classList.toggle("covering", isCovered);

    const status = [
      closed || this.dismissalError,
      own,
      this.dismiss.isAsking ? DISMISSAL_WARNING : obstacle,
      this.hasReason && !isDisabled && REASON_HINT,
      this.isBlank && !isDisabled && BLANK_HINT,
      isCovered && "The request continues. Scroll to read all of it.",
    ].filter(Boolean).join(" ");
    this.status.classList.toggle("dim", !status);
    setText(this.status, status || this.hint);
  }
}
