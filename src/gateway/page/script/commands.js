// The command buttons and the question cards of the open session.

function drawControls() {
  if (!line) return;
  drawQuestions();
  drawCommands();
}

/** Appends a card for each new question. Existing cards stay in place until the user hides them. */
function drawQuestions() {
  const { questions, cards, channel } = line;
  // Part-way through a read, a question can look open although its answer follows.
  for (const question of line.loaded ? questions.byId.values() : []) {
    if (question.closed || cards.has(question) || cards.size >= 2 * QUESTIONS) continue;
    cards.set(question, new QuestionCard(question, question.event, channel));
    $("questions").append(cards.get(question).element);
    channel.want();
  }
  for (const card of cards.values()) card.update();
  $("tidy").hidden = ![...cards.keys()].some((question) => question.closed);
}

function hideClosedQuestions() {
  for (const [question, card] of line.cards) {
    if (!question.closed) continue;
    card.element.remove();
    line.cards.delete(question);
  }
  drawControls();
}

function drawCommands() {
  const { channel, spans } = line;
  const run = spans.findLast((one) => one.kind === "run" && one.state === "open")?.run;
  const scope = run ? "run" : "session";
  const offered = [
    ["Pause agent", { type: "control.pause", data: {} }],
    ["Resume agent", { type: "control.resume", data: {} }],
    [`Cancel ${scope}`, { type: "control.cancel", run, data: { scope } }],
  ].filter(([, { type }]) => !channel.obstacle(type));
  $("steer").hidden = channel.isWanted;
  const obstacle = channel.isWanted && !offered.length ? channel.obstacle("pause, resume or cancel") : "";
  setText($("told"), [line.attempt?.status, obstacle].filter(Boolean).join(" "));

  const state = JSON.stringify(offered);
  if (state === line.commands) return;
  line.commands = state;
  $("commands").replaceChildren(...offered.map(commandButton));
}

function commandButton([name, attributes]) {
  const button = el("button", { onblur: () => setText(button, name) }, name);
  button.onclick = ({ detail: clicks }) => {
    // Cancelling cannot be undone, so it takes a second click. A double click does not count.
    if (attributes.type === "control.cancel" && (button.textContent === name || clicks > 1))
      return setText(button, "Really cancel?");
    setText(button, name);
    line.attempt = line.channel.send(name, attributes, line.attempt);
    drawCommands();
  };
  return button;
}
