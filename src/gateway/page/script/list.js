// The list of events, the newest first, with what the page itself has to say at its place.

/** Events and notes that wait to be drawn, and how many were let go of. */
let pending = [];
let passed = 0;
let paused = false;
/** Whether that is because an event is open. */
let byOpening = false;
let pressed = false;
/** Whether a frame is asked for, and how many rows it may draw. */
let due = 0;
let room = ROWS;
/** Text of what is in the list. */
let chars = 0;
/** Whether everything has come that was there before. */
let settled = false;

function queue(one) {
  pending.push(one);
  if (pending.length > 2 * ROWS) leaveOut(ROWS);
  due ||= requestAnimationFrame(draw);
}

/** Lets go of the oldest that wait to be drawn, but not of what the page itself has to say. */
function leaveOut(most) {
  const gone = pending.splice(0, most);
  const notes = gone.filter((one) => !one.raw).slice(-20);
  passed += gone.filter((one) => one.raw).length;
  pending.unshift(...notes);
}

/** A line of the page's own at this place of the list. */
function note(text, kind = "") {
  queue({ text, kind, when: Date.now() });
}

function wipe() {
  pending = [];
  passed = chars = 0;
  if (byOpening) paused = byOpening = false;
  $("log").replaceChildren();
}

function draw() {
  due = 0;
  const began = performance.now();
  const log = $("log");
  const waiting = pending.length + passed;
  $("pause").textContent = paused ? `Resume${waiting ? ` · ${count(waiting)} new` : ""}` : "Pause";
  if (!paused && !pressed && waiting) {
    if (pending.length > room) leaveOut(pending.length - room);
    const rows = pending.map((one) => (one.raw ? row(one) : remark(one)));
    if (passed && log.firstChild)
      rows.unshift(remark({ text: `${count(passed, "event")} not shown: more arrived than this page can list.` }));
    pending = [];
    passed = 0;
    log.prepend(...rows.reverse());
    while (log.childElementCount > ROWS || (chars > SHOWN_CHARS && log.childElementCount > 1)) {
      chars -= log.lastChild.one?.raw.length ?? 0;
      log.lastChild.remove();
    }
    // As many in the next frame as this one had time for.
    room = performance.now() - began > 8 ? Math.max(20, room >> 1) : Math.min(ROWS, room * 2);
  }
  $("first").hidden = !settled || !!filter || !!log.firstChild || !!sessions.size;
  if (began - drawn > 500) tick();
}

function row(one) {
  const { event } = one;
  const { severity } = event;
  const texts = [
    cell("agent", event.agent),
    cell("type", event.type),
    cell("says", says(event)),
    cell("of", event.session),
  ];
  chars += one.raw.length;
  const summary = el("summary", {}, clock(one.time, event.time), severitySign(severity), ...texts);
  return el("details", { className: severity, one }, summary);
}

function remark({ text, kind = "", when = Date.now() }) {
  return el("p", { className: `note ${kind}` }, clock(when), cell("sign", kind ? "⚠" : "–"), cell("", text));
}

// Between press and release nothing moves, so that a click is on what was pressed.
$("log").onpointerdown = () => {
  pressed = true;
};
window.onpointerup = window.onpointercancel = () =>
  setTimeout(() => {
    pressed = false;
    draw();
  });

// An opened event stays where it is: the list waits until it is closed again.
$("log").addEventListener(
  "toggle",
  ({ target }) => {
    if (target.open && target.childElementCount === 1)
      target.append(el("pre", { tabIndex: 0 }, pretty(target.one.raw)));
    const some = !!$("log").querySelector("[open]");
    if (some && !paused) paused = byOpening = true;
    if (!some && byOpening) paused = byOpening = false;
    draw();
  },
  true,
);
