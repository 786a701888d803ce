// The timeline of one session: its runs, steps and tools as bars, what is open, what failed.

/** The session that is shown, if one is. */
let line = null;

/** Last words of types that end something, with what became of it. */
const ENDS = { __proto__: null, failed: "failed", denied: "failed", timeout: "failed", cancelled: "cancelled" };
for (const word of ["finished", "completed", "returned", "stopped", "resolved", "answered"]) ENDS[word] = "done";
const STATES = { open: "▸", done: "✓", failed: "✕", cancelled: "⊘", lost: "?" };
const KINDS = new Map([
  ["run.step", "step"],
  ["attention", "question"],
  ["delegation.subagent", "subagent"],
  ["progress.task", "task"],
]);

/** Shows a session, or none if it is shown already. */
function open(name) {
  line?.channel.socket?.close();
  if (name === undefined || line?.name === name) line = null;
  else {
    const channel = new Channel(name, drawControls);
    line = { name, spans: [], stale: true, channel, questions: new Questions(true), cards: new Map() };
    $("only").hidden = !isFilterable(name);
  }
  $("line").hidden = !line;
  $("spans").replaceChildren();
  $("questions").replaceChildren();
  setText($("line-title"), name ?? "");
  drawControls();
  keep();
  tick();
}

/** Reads the session's events after the timeline's last position. The event list's filter does not apply. */
async function readLine(mine) {
  mine.stale = false;
  mine.busy = true;
  try {
    const session = mine.name;
    const filter = isFilterable(session) ? JSON.stringify({ session }) : "";
    // Without a filter, a position before the first event selects the session.
    const from = mine.at || !filter ? `[${asJson(mine.at ?? { session, epoch: 0, seq: -1 })}]` : "";
    const answer = await ask("stream", { live: "0", filter, from });
    mine.error = answer.ok ? "" : `Cannot load this session: HTTP ${answer.status}.`;
    mine.stale ||= answer.status >= 500 || answer.status === 401;
    mine.loaded = false;
    let chars = 0;
    await read(answer.body, (one) => {
      if (!one.raw || !one.at) return;
      mine.at = one.at;
      weave(mine.spans, one.event);
      mine.questions.apply(one);
      sessions.get(session)?.questions.apply(one);
      chars += one.raw.length;
      return chars <= BACK_CHARS;
    });
    mine.loaded = chars <= BACK_CHARS;
    mine.stale ||= !mine.loaded;
    drawTitle();
  } catch {
    mine.stale = true;
  }
  mine.busy = false;
  if (mine === line) drawLine();
}

const durationOf = (event) => (Number.isFinite(event?.data.duration_ms) ? event.data.duration_ms : undefined);

/** Opens a span, or ends the one that the event belongs to. */
function weave(spans, event) {
  const { id, type, run, step, cause, subject, data, ms: end } = event;
  const [, kind, word] = /^(.*)\.(.*)$/.exec(type);
  // What a run or a session leaves open has no end of its own.
  const leave = (which) => {
    for (const one of spans) if (one.state === "open" && which(one)) Object.assign(one, { end, state: "lost" });
  };
  if (type === "session.ended") return leave(() => true);
  if (/^(session|agent|control)$/.test(kind)) return;
  const ids = ["tool.call_id", "call_id", "task.id", "child.session"].map((path) => asText(member(data, path)));
  const key = { __proto__: null, run, "run.step": `${run} ${step}` }[kind] ?? ids.find((id) => id !== undefined);
  if (/^(started|requested|planned)$/.test(word)) {
    spans.push({ id, kind, key, run, subject, event, start: end, state: "open" });
    const ended = spans.findIndex((one) => one.state !== "open");
    if (spans.length > SPANS) spans.splice(Math.max(0, ended), 1);
  }
  if (!(word in ENDS)) return;
  const state = ["failed", "error"].includes(data.status) ? "failed" : ENDS[word];
  const isMeant = (one) =>
    one.id === cause ||
    one.id === subject ||
    (kind !== "attention" && (key === undefined ? one.run === run && one.subject === subject : one.key === key));
  const begun = spans.findLast((one) => one.kind === kind && one.state === "open" && isMeant(one));
  if (begun) Object.assign(begun, { end, state, last: event });
  else if (kind !== "attention")
    spans.push({ id, kind, key, run, event, start: end - (durationOf(event) ?? 0), end, state, last: event });
  if (kind === "run") leave((one) => one.run === run);
}

/** What an event says, without these members. */
const without = (event, ...names) =>
  says({ ...event, data: { ...event.data, ...Object.fromEntries(names.map((name) => [name])) } });

function drawLine() {
  const { name, spans } = line;
  const open = spans.filter((one) => one.state === "open").length;
  const failed = spans.filter((one) => one.state === "failed").length;
  const from = Math.min(...spans.map((one) => one.start));
  const last = Math.max(...spans.map((one) => one.end ?? one.start));
  // What is open lasts until now, unless the session has long been silent.
  const to = open && Date.now() - last < 3_600_000 ? Math.max(last, Date.now()) : last;
  // A run has a scale of its own: on that of a long session, nothing could be told apart.
  const runs = new Map(spans.filter((one) => one.kind === "run").map((one) => [one.run, one]));
  const row = (one) => {
    const scale = runs.get(one.run) ?? { start: from };
    const share = (at) => Math.min(1, Math.max(0, (at - scale.start) / ((scale.end ?? to) - scale.start || 1))) * 100;
    const bar = el("i");
    bar.style.left = `min(${share(one.start)}%, 100% - 2px)`;
    bar.style.width = `${share(one.end ?? to) - share(one.start)}%`;
    let label = (one.kind === "run" ? one.run : without(one.event, "duration_ms")) || one.key || "";
    if (one.state === "failed" && one.last !== one.event)
      label = `${label.split(" · ")[0]}: ${without(one.last, "tool", "duration_ms")}`;
    const took = durationOf(one.last) ?? Math.max(0, (one.end ?? to) - one.start);
    return el(
      "li",
      { className: one.kind === "run" ? `${one.state} run` : one.state },
      sign(STATES[one.state], one.state),
      cell("kind dim", KINDS.get(one.kind) ?? one.kind),
      Object.assign(cell("label", label), { title: oneLine(label) }),
      cell("track", bar),
      cell("took", one.state === "lost" ? "no end" : `${span(took)}${one.state === "open" ? " …" : ""}`),
    );
  };
  const list = $("spans");
  const atEnd = list.scrollHeight - list.scrollTop - list.clientHeight < 30;
  list.replaceChildren(
    ...(spans.length ? spans.map(row) : [el("li", { className: "none dim" }, line.error || "No runs, steps or tool calls yet.")]),
  );
  drawControls();
  if (atEnd) list.scrollTop = list.scrollHeight;
  const facts = [sessions.get(name)?.last.event.agent, spans.length && `${span(to - from)} total`];
  facts.push(open && `${open} open`, failed && `${failed} failed`);
  if (line.questions.waiting) facts.unshift(`${count(line.questions.waiting, "question")} waiting`);
  $("line-title").replaceChildren(oneLine(name), el("small", {}, oneLine(facts.filter(Boolean).join(" · "))));
}
