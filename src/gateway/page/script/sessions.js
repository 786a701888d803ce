// The sessions: what is remembered of each, and their list.

/** By name, the one written last at the end. */
const sessions = new Map();
/** Events since the last second, and the rate of all. */
let arrivals = 0;
let rate = 0;
let ticked = performance.now();
let drawn = 0;

function remember(one, live) {
  if (live) arrivals++;
  const name = one.session;
  if (name === undefined) return;
  const known = sessions.get(name) ?? { name, first: one.time, rate: 0, fresh: 0, questions: new Questions(false) };
  sessions.delete(name);
  sessions.set(name, known);
  if (sessions.size > SESSIONS) forgetSession(known);
  known.last = one;
  known.heard = live ? Date.now() : one.time;
  if (live) known.fresh++;
  const { at } = one;
  if (at && !(known.at && isBehind(known.at, at))) known.at = at;
  known.ended = one.type === "session.ended";
  if (known.questions.apply(one)) drawTitle();
  if (line?.name !== name) return;
  line.stale = true;
  if (live && line.questions.apply(one)) drawControls();
}

const isWaiting = (session) => session.questions.waiting > 0;

/** Forgets the least recently written session, but prefers one that does not wait for an answer. */
function forgetSession(newest) {
  for (const session of sessions.values())
    if (!isWaiting(session) && session !== newest) return void sessions.delete(session.name);
  sessions.delete(sessions.keys().next().value);
  drawTitle();
}

/** Shows the number of waiting sessions in the tab's title. No timer calls this: background tabs delay timers. */
function drawTitle() {
  const waiting = [...sessions.values()].filter(isWaiting).length;
  const title = waiting ? `(${waiting}) aep-relay` : "aep-relay";
  if (document.title !== title) document.title = title;
}

const cards = new Map();

function drawSessions() {
  const order = (a, b) => isWaiting(b) - isWaiting(a) || a.ended - b.ended || b.first - a.first;
  const all = [...sessions.values()].sort(order).slice(0, 100);
  let next = $("sessions").firstChild;
  for (const session of all) {
    let card = cards.get(session.name);
    if (!card) {
      card = el("li", {}, el("button", { title: oneLine(session.name), onclick: () => open(session.name) }));
      cards.set(session.name, card);
    }
    const button = card.firstChild;
    const { event } = session.last;
    const { severity } = event;
    const { waiting } = session.questions;
    const state = session.ended
      ? "ended"
      : session.rate >= 0.95
        ? `${count(Math.round(session.rate))}/s`
        : session.rate > 0.02
          ? `${Math.ceil(session.rate * 60)}/min`
          : span(Math.max(0, Date.now() - session.heard), true);
    const text = [session.name, state, event.agent, waiting, event.type, severity].join("\n");
    if (card.text !== text) {
      card.text = text;
      card.className = session.ended ? "ended" : "";
      const last = waiting ? cell("asks", `${count(waiting, "question")} waiting`) : cell(severity, severitySign(severity));
      if (!waiting) last.append(` ${event.type}`);
      button.replaceChildren(cell("name", session.name), cell("rate dim", state), cell("dim", event.agent), last);
    }
    button.setAttribute("aria-pressed", line?.name === session.name);
    if (card === next) next = next.nextSibling;
    else $("sessions").insertBefore(card, next);
  }
  for (const card of [...$("sessions").children].slice(all.length)) card.remove();
  for (const name of cards.keys()) if (!sessions.has(name)) cards.delete(name);
}
