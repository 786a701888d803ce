// Follows the relay: reads event streams, comes back with its positions, says what is missing.

/** An event as it came. It is parsed when somebody wants to know more than its type and place. */
class Arrived {
  constructor(type, id, raw) {
    this.type = type;
    this.raw = raw;
    const seq = id.lastIndexOf(":");
    const epoch = id.lastIndexOf(":", seq - 1);
    // Numbers stay text: a position may have more digits than a double.
    if (id) this.at = { session: id.slice(0, epoch), epoch: id.slice(epoch + 1, seq), seq: id.slice(seq + 1) };
    // The relay omits the id if the session's name cannot appear in a header.
    else if (this.event.session !== undefined && this.event.seq !== undefined)
      this.at = { session: this.event.session, epoch: `${this.event.epoch}`, seq: `${this.event.seq}` };
  }
  get event() {
    return (this.parsed ??= parseEvent(this.raw));
  }
  get session() {
    return this.at ? this.at.session : this.event.session;
  }
  get time() {
    return this.event.ms;
  }
}

const compare = (a, b) => a.length - b.length || (a < b ? -1 : +(a > b));
const isBehind = (a, b) => (compare(a.epoch, b.epoch) || compare(a.seq, b.seq)) > 0;
const asJson = ({ session, epoch, seq }) => `{"session":${JSON.stringify(session)},"epoch":${epoch},"seq":${seq}}`;

/** Hands on events, and comments as text, until the stream ends or `take` answers false. */
async function read(body, take) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  /** Pieces of a line whose end has not come. */
  let begun = [];
  let type = "";
  let id = "";
  let data = "";
  const line = (text) => {
    if (text.startsWith("data: ")) data = text.slice(6);
    else if (text.startsWith("event: ")) type = text.slice(7);
    else if (text.startsWith("id: ")) id = text.slice(4);
    else if (text.startsWith("retry: ")) retry = +text.slice(7);
    else if (text.startsWith(": ")) return take(text.slice(2));
    else if (!text && data) {
      const arrived = new Arrived(type, id, data);
      type = id = data = "";
      return take(arrived);
    }
  };
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    let from = 0;
    for (let end; (end = value.indexOf("\n", from)) >= 0; from = end + 1) {
      begun.push(value.slice(from, end));
      const whole = begun.length > 1 ? begun.join("") : begun[0];
      begun = [];
      if (line(whole) === false) return reader.cancel();
    }
    if (from < value.length) begun.push(value.slice(from));
  }
}

/** Counts what is watched: another filter, another token. What belongs to a former one stops by itself. */
let life = 0;
/** Cuts the present connection. */
let link;
/** When the relay was last heard. */
let heard = 0;
/** After how many ms the relay wants to see its readers again. */
let retry = 0;

/** Begins anew: another filter, or another token. */
function watch() {
  const mine = ++life;
  link?.abort();
  sessions.clear();
  drawTitle();
  settled = false;
  wipe();
  follow(mine);
}

async function follow(mine) {
  for (let tries = 0, away = 0; mine === life;) {
    link = new AbortController();
    heard = Date.now();
    let why = "the connection was lost";
    try {
      why = await connect(mine, link.signal, () => {
        if (away) note(`Reconnected after ${span(Date.now() - away)}. Missed events appear above.`);
        tries = away = 0;
        say("live", "live");
      });
    } catch {
      // A network error, which `why` already describes.
    }
    if (mine !== life) return;
    link.abort();
    if (!why) return;
    if (!away) {
      away = Date.now();
      note(`Disconnected: ${why}. Reconnecting.`, "gap");
    }
    say("away", "reconnecting");
    const wait = Math.max(retry, 300 * Math.min(2 ** tries++, 32)) * (1 + Math.random() / 2);
    await new Promise((after) => setTimeout(after, wait));
  }
}

/** Requests the live stream. Halves the list of resume positions for as long as the relay or a proxy refuses it. */
async function requestStream(signal) {
  for (let from = positions(); ; from = from.slice(0, from.length >> 1)) {
    const list = from.length ? `[${from.map(asJson)}]` : "";
    const answer = await ask("stream", { filter, from: list }, signal).catch(() => Response.error());
    if (!list || answer.ok || [401, 503].includes(answer.status)) return { from, answer };
    // Over HTTP/2, a proxy may reset a long request without a status. A short request tells that from an outage.
    const isRefused =
      [400, 413, 414, 431].includes(answer.status) ||
      (encodeURIComponent(list).length > SAFE_FROM_CHARS && (await ask("healthz", {}, signal)).ok);
    if (!isRefused) return { from, answer };
    answer.body?.cancel().catch(() => {});
  }
}

/** Reads one connection to its end. Returns why it ended, or nothing if reconnecting would not help. */
async function connect(mine, signal, opened) {
  const { from, answer } = await requestStream(signal);
  if (!answer.status) return "the relay is unreachable";
  if (answer.status === 401) return void enter(token);
  if (!answer.ok) {
    const { error, detail } = await answer.json().catch(() => ({ error: `HTTP ${answer.status}` }));
    if (!filter || ![400, 414, 431].includes(answer.status)) return `the request failed (${error})`;
    $("wrong").textContent = `This filter was rejected: ${detail || error}`;
    return void say("away", "not watching");
  }
  opened();
  const omitted = [...sessions.values()].filter(({ at }) => at).length - from.length;
  if (omitted > 0)
    note(`${count(omitted, "session")} did not fit in the resume request and will be reloaded without a check for gaps.`, "gap");
  // Live events wait for what was there before them, so that the list is in order.
  let waiting = [];
  let lost = 0;
  let why = "the relay closed the stream, possibly because this page read too slowly";
  const known = new Set(from.map((position) => position.session));
  lookBack(known, signal)
    .catch(() => [])
    .then((back) => {
      if (signal.aborted || mine !== life) return;
      const seen = new Set(back.map((arrived) => arrived.raw));
      for (const one of back) take(one);
      if (back.isPart) note("Some buffered events were not loaded: this page reads at most 8 MiB of history.");
      passed += lost;
      waiting.forEach((one) => seen.has(one.raw) || take(one));
      waiting = null;
      settled = true;
      draw();
    });
  await read(answer.body, (one) => {
    heard = Date.now();
    if (mine !== life) return false;
    if (one === "shutting-down") why = "the relay shut down";
    if (typeof one === "string" && one.startsWith("token-")) why = "the token has expired or changed";
    if (!waiting) return take(one, true);
    waiting.push(one);
    if (waiting.length > 4 * ROWS) lost += waiting.splice(0, ROWS).length;
  });
  return why;
}

/** What the relay holds of sessions that the stream does not resume, by time. */
async function lookBack(known, signal) {
  const found = [];
  let chars = 0;
  const answer = await ask("stream", { filter, live: "0" }, signal);
  await read(answer.body, (one) => {
    if (!one.raw) return;
    const last = sessions.get(one.session)?.at;
    if (!known.has(one.session) && !(last && one.at && !isBehind(one.at, last))) found.push(one);
    return (chars += one.raw.length) < BACK_CHARS;
  });
  // Interleave the sessions by time, but keep each session's order even if its clock jumps back.
  const latest = new Map();
  for (const one of found) {
    one.order = Math.max(one.time, latest.get(one.session) ?? -Infinity);
    latest.set(one.session, one.order);
  }
  found.sort((a, b) => a.order - b.order);
  return Object.assign(found, { isPart: chars >= BACK_CHARS });
}

/** Where to go on, of the sessions written last. */
function positions() {
  const from = [];
  let chars = 0;
  for (const { at } of [...sessions.values()].reverse()) {
    if (at && (chars += encodeURIComponent(asJson(at)).length + 3) < FROM_CHARS)
      from.push(at);
  }
  return from;
}

/** Takes an event, or a comment of the stream. */
function take(one, live) {
  if (one.raw) {
    remember(one, live);
    queue(one);
    return;
  }
  const [word, ...rest] = one.split(" ");
  if (word === "dropped")
    note(`The relay dropped ${count(+rest[0], "debug or info event")} here because this page read too slowly.`, "gap");
  if (word === "replay-exhausted") {
    const [epoch, seq] = rest.pop().split(":");
    const name = rest.join(" ");
    const last = sessions.get(name)?.at;
    const after = last ? ` after ${place(last)} and` : "";
    note(`Gap in ${name}: events${after} before ${place({ epoch, seq })} are no longer buffered.`, "gap");
  }
}

const place = ({ epoch, seq }) => (epoch === "0" ? seq : `${epoch}:${seq}`);
