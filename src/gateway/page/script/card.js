// @ts-check
// The card that shows one question and sends its answer.
//
// A card is built once and keeps its size in every state. Otherwise, answering one question could move the Allow button
// of another under the pointer.
/* global asText, cell, clock, el, itemsOf, member, renderField, revealed, setText */
/* exported QuestionCard */

const RESPOND = "control.attention.respond";
/** Maximum characters of a question's prompt, options and fields. A larger one is never shown in part. */
const QUESTION_CHARS = 100_000;

class QuestionCard {
  /** @type {Attempt | undefined} */
  attempt;
  /** Why this question can never be answered from the page, or "". */
  obstacle = "";
  /** @type {Item[]} */
  options = [];
  /** @type {HTMLFieldSetElement} */
  controls = el("fieldset");
  /** @type {HTMLElement} */
  status = el("div", { className: "status", role: "status", tabIndex: 0 });

  /** @param {Question} question @param {AepEvent} request @param {Channel} channel */
  constructor(question, { id, agent, subject, data, oddData, ms, time }, channel) {
    this.id = id;
    this.question = question;
    this.channel = channel;
    const facts = [asText(data.kind), subject].filter(Boolean).join(" · ");
    const heading = el("h3", {}, cell("", `${agent} asks`), cell("dim", facts), clock(ms, time));
    /** @type {HTMLFormElement} */
    this.element = el("form", { className: "question" }, heading, this.controls, this.status);

    const prompt = data.prompt ?? oddData ?? "";
    if (JSON.stringify([prompt, data.options, data.fields]).length > QUESTION_CHARS) {
      this.obstacle = "This question is too large to show in full. Answer it in the agent or with aep-relay send.";
      return;
    }
    const text = asText(prompt) ?? JSON.stringify(prompt);
    heading.after(text ? el("pre", {}, revealed(text)) : el("p", { className: "dim" }, "The agent sent no prompt."));
    if (Array.isArray(data.respond_via) && !data.respond_via.includes("control"))
      this.obstacle = "The agent does not accept answers to this question through the relay. Answer in the agent's own interface.";
    this.renderControls(data);
  }

  /** @param {Record<string, unknown>} data */
  renderControls(data) {
    const buttons = el("div", { className: "choices" });
    const fields = itemsOf(data.fields).map(renderField);
    const isForm = fields.length > 0;
    this.options = itemsOf(data.options);
    for (const { id, label } of this.options)
      buttons.append(el("button", { type: "button", onclick: () => this.send(label, { option: id }) }, revealed(label)));
    if (!isForm && (data.kind === "input" || !this.options.length))
      fields.push(renderField({ id: "text", label: "Your answer", required: !this.options.length }));
    if (fields.length) buttons.prepend(el("button", { className: "main" }, "Send answer"));
    for (const { element } of fields) this.controls.append(element);
    this.controls.append(buttons);
    this.element.onsubmit = (event) => {
      event.preventDefault();
      const values = Object.fromEntries(fields.map((field) => [field.id, field.value()]));
      const hasText = fields.some((field) => field.hasText());
      if (isForm || hasText) this.send("Your answer", isForm ? { values } : values, hasText);
      else this.controls.querySelector("textarea")?.focus();
    };
  }

  /** @param {string} name @param {object} answer */
  send(name, answer, hasText = false) {
    // Typed text is not redacted. Marking it `full` lets capture ceilings hide it from other subscribers.
    const capture = hasText ? "full" : "metadata";
    const attributes = { type: RESPOND, subject: this.id, cause: this.id, capture, data: { answer } };
    this.attempt = this.channel.send(name, attributes, this.attempt);
    this.update();
  }

  /** Refreshes the status line, and enables the controls if an answer can be sent. */
  update() {
    const { closed, answer } = this.question;
    const isSent = this.attempt?.state === "sent" || this.attempt?.state === "accepted";
    const obstacle = closed || isSent ? "" : this.obstacle || this.channel.obstacle(RESPOND);
    // Report the option that the agent applied: another user may have answered first.
    const applied = this.options.find(({ id }) => id === member(answer?.data, "answer.option"));
    const own = closed && this.attempt?.state !== "rejected" ? "" : this.attempt?.status;
    this.controls.disabled = isSent || !!closed || !!obstacle;
    this.element.classList.toggle("closed", !!closed);
    setText(this.status, [applied ? `Answered: ${applied.label}.` : closed, own, obstacle].filter(Boolean).join(" "));
  }
}
