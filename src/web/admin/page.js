
// The admin page. Requests carry the token in `Authorization`.
// The page redraws once a second while it is visible.
import { ForeignAnswer, fetchRelay, relayJson, tokenHeader } from "../shared/answers.js";
import { $, cell, compile, el, quoted, setText, severitySign } from "../shared/elements.js";
import { asText, parseEvent } from "../shared/event.js";
import { checkSignOn, showLink, shownLink, signOn } from "../shared/link.js";
import { FILE_ROOT, PREFIX_ROOT, locateRelay } from "../shared/location.js";
import { savedToken, signIn, signOut } from "../shared/token.js";
import { confirmUser, hasTokenLapsed, pageEnd } from "../shared/user.js";
import { clock, pretty, says } from "../shared/words.js";

const SECONDS = 300, ROWS = 500;
/** Milliseconds of silence after which a request fails. `/live` has a message every second. */
const SILENCE_MS = 10_000;
/** The last part of each time limit, in milliseconds. */
const GRACE_MS = 3000;
/** Milliseconds between the heartbeats of an idle `/tail`, and for which a list waits for each core that hangs. */
const HEARTBEAT_MS = 15_000, CORE_WAIT_MS = 2000;
let token = savedToken(), seconds = [], next = null, after = "", told = 0;
/** What the relay says of itself, and when it began by this page's clock. */
let about = null, began = 0;
/** The root of the admin routes, with a final slash. */
let root = "";
/** @type {AbortController | null} Ends the current `/live` stream. */
let live = null;

// ── reading ──

/** The relay has been silent for too long. */
class NoAnswer extends Error {
  message = "the relay did not answer in time";
}

/**
 * Starts a time limit. It takes two timers, because the first fires as soon as a frozen tab resumes, before the page
 * has read what arrived in the meantime.
 * @param {number} ms
 */
function startTimeLimit(ms) {
  const controller = new AbortController();
  let timer = 0;
  const restart = () => {
    clearTimeout(timer);
    timer = setTimeout(() => {
      timer = setTimeout(() => controller.abort(new NoAnswer()), GRACE_MS);
    }, ms - GRACE_MS);
  };
  restart();
  return { controller, restart };
}

/** Makes a request, and returns what `read` makes of its response. While the page is signed out, it sends nothing. */
async function request(path, init, read) {
  if (signOn.isSignedOut || pageEnd.aborted) throw new Error("you are signed out");

  try {
    return await read(await fetchRelay(root + path, { ...init, cache: "no-store", headers: { ...init.headers, ...tokenHeader(token) } }));
  } catch (error) {
    if (error instanceof ForeignAnswer) checkSignOn();
    throw init.signal.aborted ? new NoAnswer() : error;
  }
}

/** Returns the JSON of a success, which has `member`. Throws for any other response. */
async function successOf(answer, member) {
  const json = await relayJson(answer, member);
  if (answer.ok) return json;
  if (answer.status === 401) { confirmUser(null); login(); throw new Error("token"); }

  const restart = json.needs_restart?.map((name) => `${name} needs a restart`);
  throw new Error(json.detail ?? json.error ?? (json.errors ?? restart).join("; "));
}

function ask(path, member, body) {
  const init = body ? { method: "POST", body: JSON.stringify(body), headers: { "content-type": "application/json" } } : {};
  const { signal } = startTimeLimit(SILENCE_MS + CORE_WAIT_MS * (seconds.at(-1)?.hanging.length ?? 0)).controller;
  return request(path, { ...init, signal }, (answer) => successOf(answer, member));
}

// Server-sent events, without a token in the address: hands on each message's name and data; comments have no name.
// Fails after `silenceMs` without a byte, because a frozen relay or a proxy can keep the connection open.
async function stream(path, silenceMs, take, pause) {
  const { controller: silence, restart: restartTimer } = startTimeLimit(silenceMs);
  pause?.addEventListener("abort", () => silence.abort());

  const { signal } = silence;
  const isStream = ({ ok, headers }) => ok && /^text\/event-stream/i.test(headers.get("content-type"));
  const answer = await request(path, { signal }, (answer) => (isStream(answer) ? answer : successOf(answer)));
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ;) {
    const { done, value } = await reader.read();
    if (done) return;
    restartTimer();
    const messages = (rest + value).split("\n\n");
    rest = messages.pop();
    for (const message of messages) {
      const of = (field) => message.split("\n").find((line) => line.startsWith(`${field}: `))?.slice(field.length + 2);
      take(of("event"), of("data") ?? message);
    }
  }
}

function login() {
  $("panel").hidden = $("logout").hidden = true;
  $("login").hidden = false;
  $("denied").textContent = token || hasTokenLapsed ? "The relay rejected this admin token. Check it and try again." : "";
  $("token").focus();
}
$("logout").onclick = signOut;
$("login").onsubmit = (event) => {
  event.preventDefault();
  token = $("token").value.trim();
  $("token").value = "";
  $("login").hidden = true;
  open();
};

// ── saying ──

const units = (n, step, names) => {
  let at = 0;
  while (n >= step && at < names.length - 1) { n /= step; at++; }
  return `${n >= 100 || at === 0 ? Math.round(n) : n.toPrecision(2).includes("e") ? Math.round(n) : +n.toPrecision(3)}${names[at]}`;
};
const short = (n) => units(n, 1000, ["", " k", " M", " G"]);
const bytes = (n) => units(n, 1024, [" B", " KiB", " MiB", " GiB", " TiB"]);
const time = (s) => (s < 60 ? `${Math.round(s)} s` : s < 3600 ? `${Math.floor(s / 60)} min` : s < 86400 ? `${Math.floor(s / 3600)} h` : `${Math.floor(s / 86400)} d`);
const words = (name) => name.replaceAll("-", " ").replace(/ bytes$|^max /, "");

/** When `:hover` stops meaning that the pointer is there. After a touch, it stays on until the next one. */
let hoverEnd = Infinity;
document.onpointerdown = document.onpointermove = ({ pointerType }) => { hoverEnd = pointerType === "touch" ? Date.now() + 2000 : Infinity; };
// The tooltip has the whole text of a cell that is cut short.
$("panel").onpointerover = ({ target }) => {
  if (target instanceof HTMLTableCellElement) target.title = target.scrollWidth > target.clientWidth ? target.textContent : "";
};

// Updates a table, reusing its rows. While the pointer is in a column of Disconnect buttons, no table adds, removes or
// moves a row, because that could put another client's button under the pointer.
// A `note` below the table says why it is incomplete.
function fill(id, items, key, cells, note = "") {
  const body = $(id).tBodies[0], old = new Map([...body.rows].map((row) => [row.dataset.key, row]));
  const isHeld = Date.now() < hoverEnd && !!document.querySelector(":is(#slow, #connections) td:last-child:hover");
  setText($("held"), isHeld ? "The lists are paused while the pointer is over the Disconnect buttons." : "");

  const rows = items.map((item) => {
    const row = old.get(String(key(item))) ?? el("tr");
    row.dataset.key = key(item);
    // A connection's sessions wrap, so new text could change the row's height.
    const now = isHeld && id === "connections" ? [] : cells(item, row);
    now.forEach((cell, at) => {
      const td = row.cells[at] ?? row.insertCell();
      if (cell instanceof Node) { if (!td.firstChild) td.append(cell); } else setText(td, asText(cell) ?? "");
    });
    return row;
  });
  for (const button of body.querySelectorAll("button")) button.disabled = !rows.includes(button.closest("tr"));
  if (isHeld) return;
  const partial = $(id).closest("section").querySelector(".partial");
  if (partial) setText(partial, note);
  // Reinserting a row takes the keyboard focus from its button, so rows that are in place are left alone.
  for (const row of [...body.rows]) if (!rows.includes(row)) row.remove();
  rows.forEach((row, at) => { if (body.rows[at] !== row) body.insertBefore(row, body.rows[at] ?? null); });
}

// ── drawing ──

const TILES = [
  ["events in", "/s", (s) => [s.events_in], short],
  ["deliveries", "/s", (s) => [s.deliveries], short],
  ["deliveries per event", "", (s) => [s.events_in ? s.deliveries / s.events_in : 0], short],
  ["sent", "/s", (s) => [s.bytes_out], bytes],
  ["connections", "", (s) => [s.connections.sse, s.connections.websocket, s.connections.http], short],
  ["consumers lagging over 64 KiB", "", (s) => [s.lagging], short],
];
for (const [name] of TILES) {
  const canvas = el("canvas");
  canvas.setAttribute("role", "img");
  $("tiles").append(el("li", {}, el("b", { textContent: "–" }), el("span", { textContent: name }), canvas));
  canvas.onpointermove = (event) => { canvas.at = event.offsetX / canvas.clientWidth; draw(); };
  canvas.onpointerleave = () => { canvas.at = undefined; draw(); };
}

// A canvas without anything on it, as large as it is shown.
function paper(canvas) {
  const ratio = devicePixelRatio, width = canvas.clientWidth * ratio, height = canvas.clientHeight * ratio;
  if (canvas.width !== width || canvas.height !== height) [canvas.width, canvas.height] = [width, height];
  const pen = canvas.getContext("2d"), style = getComputedStyle(document.documentElement);
  pen.clearRect(0, 0, width, height);
  pen.lineWidth = ratio;
  return { pen, ratio, width, height, style, colours: ["--accent", "--bar", "--dim"].map((name) => style.getPropertyValue(name)) };
}

// Areas on top of each other over the last five minutes, the newest at the right.
function area(canvas, series) {
  const { pen, ratio, width, height, style, colours } = paper(canvas);
  const sums = series.map((parts) => parts.reduce((a, b) => a + b, 0)), most = Math.max(1e-9, ...sums);
  const x = (at) => width - ((series.length - 1 - at) * width) / (SECONDS - 1), y = (value) => height - 1 - (value / most) * (height - 2);
  for (let part = series[0]?.length ?? 0; part-- > 0;) {
    pen.beginPath();
    pen.moveTo(x(0), height);
    series.forEach((parts, at) => pen.lineTo(x(at), y(parts.slice(0, part + 1).reduce((a, b) => a + b, 0))));
    pen.lineTo(x(series.length - 1), height);
    pen.globalAlpha = 0.35;
    pen.fillStyle = pen.strokeStyle = colours[part];
    pen.fill();
    pen.globalAlpha = 1;
    pen.stroke();
  }
  if (canvas.at === undefined) return series.length - 1;
  const at = Math.max(0, Math.min(series.length - 1, Math.round(series.length - 1 - (1 - canvas.at) * (SECONDS - 1))));
  pen.fillStyle = style.getPropertyValue("--text");
  pen.fillRect(x(at), 0, ratio, height);
  return at;
}

/** Returns the used part of a limit, including the disk's reserve. @param {{used: number, max: number, reserved?: number}} limit */
const usedShare = ({ used, max, reserved = 0 }) => Math.min(1, (used + reserved) / max);

function draw() {
  const now = seconds.at(-1);
  if (!now || document.hidden || shownLink.kind !== "live") return;
  TILES.forEach(([name, per, of, say], index) => {
    const [tile, series] = [$("tiles").children[index], seconds.map(of)];
    const at = area(tile.lastChild, series), value = (series[at] ?? []).reduce((a, b) => a + b, 0);
    tile.firstChild.textContent = say(value) + per;
    const ago = Math.round((now.t - seconds[at].t) / 1000);
    tile.children[1].textContent = ago ? `${name}, ${ago} s ago` : name;
    tile.lastChild.setAttribute("aria-label", `${name} over five minutes, now ${say(value)}${per}`);
  });
  fill("cores", now.cores.map((core, index) => ({ ...core, index })), (core) => core.index, (core, row) => {
    const bar = row.querySelector("meter") ?? el("meter", { max: 100, high: 90 });
    bar.value = core.busy_percent;
    bar.title = bar.ariaLabel = `${core.busy_percent} % busy`;
    return [core.index, bar, short(core.connections), short(core.sessions), bytes(core.mailbox_bytes), bytes(core.backlog_bytes)];
  });
  fill("budget", now.budget, (row) => row.what, (of, row) => {
    const say = of.what.endsWith("bytes") ? bytes : short, bar = row.querySelector("meter") ?? el("meter", { max: 1, high: 0.9 });
    bar.value = usedShare(of);
    bar.title = bar.ariaLabel = `${Math.round(100 * usedShare(of))} % of ${words(of.what)}`;
    const reserve = of.reserved ? `; the history refuses events below ${bytes(of.reserved)} free` : "";
    const free = of.what === "disk-bytes" ? ` (${bytes(of.max - of.used)} free${reserve})` : "";
    return [words(of.what) + free, say(of.used), say(of.max), bar];
  });
  latency();
  const isUnready = now.phase === "serving" && !now.ready;
  showState(`${isUnready ? "not ready" : now.phase} · up ${time((Date.now() - began) / 1000)}`);
  const full = now.budget.filter((row) => usedShare(row) > 0.9 && !["buffer-bytes", "max-sessions", "history-bytes"].includes(row.what));
  say([
    ...now.failing_stores.map(({ store, error }) => `The ${store} store refuses writes: ${error}.`),
    ...now.recent_failures.map((f) => `The ${f.store} store refused writes ${time(f.age_s)} ago: ${f.error}.`),
    ...now.hanging.map((core) => `Core ${core} is not responding.`),
    ...full.map((row) => `Over 90 % of the ${row.what} limit is in use${row.reserved ? " or reserved" : ""}.`),
    ...(now.phase === "draining" ? ["The relay is draining and will then exit."] : []),
    ...(isUnready ? ["The relay is not ready: /readyz returns 503."] : []),
    ...(listFailure && !signOn.waiting ? [`The lists below are out of date: ${listFailure}.`] : []),
  ]);
  $("ready").textContent = now.ready ? "Mark as not ready" : "Mark as ready";
}
// Logarithmic buckets: each bar says up to how long, each percentile in which bucket it lies.
let ends = [];
const rank = (sums, part) => {
  const all = sums.reduce((a, b) => a + b, 0);
  let seen = 0;
  return sums.findIndex((sum) => all && (seen += sum) >= all * part);
};
function latency() {
  const sums = [...ends, 0].map((_, at) => seconds.reduce((sum, second) => sum + (second.delivery_counts[at] ?? 0), 0));
  const all = sums.reduce((a, b) => a + b, 0), most = Math.max(1, ...sums);
  const upto = (us) => (us === undefined ? "more" : us < 1000 ? `${us} µs` : us < 1e6 ? `${us / 1000} ms` : `${us / 1e6} s`);
  const percentile = (part) => {
    const at = rank(sums, part);
    return ends[at] === undefined ? `over ${upto(ends.at(-1))}` : `≤ ${upto(ends[at])}`;
  };
  $("percentiles").textContent = all ? `p50 ${percentile(0.5)} · p99 ${percentile(0.99)} · p99.9 ${percentile(0.999)}` : "No deliveries in the last 5 minutes.";
  while ($("delivery").childElementCount < sums.length) $("delivery").append(el("li", {}, el("i"), el("span")));
  sums.forEach((sum, at) => {
    const [bar, label] = $("delivery").children[at].children;
    bar.style.height = `${Math.ceil((70 * sum) / most)}px`;
    bar.title = `${short(sum)} deliveries took ${at < ends.length ? `up to ${upto(ends[at])}` : "longer"}`;
    label.textContent = at % 3 ? "\u00a0" : upto(ends[at]);
  });
  // A line for each percentile of every second, on the scale of the bars; they never cross.
  const { pen, width, height, colours } = paper($("lines"));
  [0.5, 0.99, 0.999].forEach((part, line) => {
    pen.beginPath();
    seconds.forEach((second, at) => {
      const place = rank(second.delivery_counts, part);
      if (place >= 0) pen.lineTo(width - ((seconds.length - 1 - at) * width) / (SECONDS - 1), height - 1 - (place * (height - 2)) / ends.length);
    });
    pen.strokeStyle = colours[line];
    pen.stroke();
  });
}

const say = (alarms) => { $("alarm").hidden = !alarms.length; setText($("alarm"), alarms.join(" ")); };
const showState = (state) => { $("about").textContent = about ? `version ${about.version} · ${state} · ${about.address}` : ""; };

// ── lists ──

function ending({ id, client, address }) {
  const name = client ?? address ?? "the client";
  const result = ({ disconnected }) => (disconnected ? `Disconnected ${name}.` : `The core of ${name} is not responding, so the disconnect is not confirmed.`);
  const failure = (/** @type {Error} */ error) =>
    error.message === "no such connection" ? `The connection of ${name} has already ended.` : describeFailure(error);
  let isWaiting = false;
  const onclick = async (/** @type {MouseEvent} */ { detail: clicks }) => {
    if (isWaiting || clicks > 1) return;

    isWaiting = true;
    await act(`connections/${id}/disconnect`, "disconnected", {}, result, failure);
    isWaiting = false;
    lists();
  };
  return el("button", { textContent: "Disconnect", onclick });
}
const who = (c) => [c.client, c.principal, c.address, c.kind, c.agent];
/** @type {(entry: {principal: string, shared: boolean}) => string} */
const principalLabel = (entry) => (entry.shared ? `${entry.principal} (shared limit)` : entry.principal);
const received = (c) => bytes(c.bytes_in) + (c.shared ? " (several clients)" : "");
const follows = (c) => c.matched_session ?? c.sessions?.join(", ") ?? c.filter;
const OUTCOMES = { "dropped-events": "left", operator: "disconnected by the operator" };
const outcome = (c) => (c.connected ? "connected" : OUTCOMES[c.reason] ?? "disconnected");
/** Whether the lists are being refreshed, and why the latest refresh failed, if it did. */
let listing = false, listFailure = "";
async function lists() {
  // A core that hangs is waited for; what comes meanwhile would only queue up behind that.
  if (document.hidden || $("panel").hidden || listing) return;
  listing = true;
  listFailure = await refresh().then(() => "", (error) => (error instanceof TypeError ? "their requests fail" : error.message));
  listing = false;
}
/** Returns a list's first `limit` rows, and a note if rows are missing. Asks for one more row, to know whether there is one. */
async function readList(path, member, limit) {
  const { [member]: rows, unanswered } = await ask(`${path}limit=${limit + 1}`, member);
  return { rows: rows.slice(0, limit), note: missingCores(unanswered) + (rows.length > limit ? `Only the first ${limit} are listed.` : "") };
}
const missingCores = (cores = []) => cores.map((core) => `Core ${core} did not answer, so its rows are missing. `).join("");
async function refresh() {
  if (about.cluster || about.lease) await settings();
  await page(after);
  const slow = await readList("connections?sort=queue&", "connections", 20);
  fill("slow", slow.rows, (c) => c.id, (c) => [...who(c), bytes(c.queue_bytes), time(c.lag_ms / 1000), time(c.quiet_ms / 1000), ending(c)], slow.note);
  const cuts = await readList("slow?", "slow", 50);
  fill("cuts", cuts.rows, (c) => c.id, (c) => [new Date(c.at).toLocaleString(), ...who(c), c.dropped.toLocaleString(), outcome(c), c.filter ?? "", bytes(c.queue_bytes), time(c.lag_ms / 1000)], cuts.note);
  const busiest = await readList("sessions?sort=events_per_second&", "sessions", 10);
  fill("busiest", busiest.rows, (s) => s.session, (s) => [short(s.events_per_second), s.agent, s.session], busiest.note);
  const heaviest = async (key) => (await ask(`principals?sort=${key}&limit=10`, "principals")).principals.filter((p) => p[key]);
  const ranked = [...await heaviest("events_per_second"), ...await heaviest("bytes"), ...await heaviest("sent_bytes")];
  const senders = [...new Map(ranked.map((p) => [principalLabel(p), p])).values()];
  $("senders").hidden = !senders.length;
  fill("principals", senders, principalLabel, (p) => [principalLabel(p), short(p.events_per_second), short(p.events), bytes(p.bytes_per_second), bytes(p.bytes), short(p.rate_limited), bytes(p.sent_bytes_per_second), bytes(p.sent_bytes), short(p.read_limited)]);
  const sessions = await readList(`sessions?q=${encodeURIComponent($("session").value)}&`, "sessions", 50);
  fill("sessions", sessions.rows, (s) => s.session, (s) => [s.session, short(s.events), bytes(s.bytes), s.highest ?? ""], sessions.note);
}
let asked = 0;
async function page(from = "") {
  after = from;
  const own = ++asked;
  const sort = $("sort").value, path = `connections?after=${after}&sort=${sort}&q=${encodeURIComponent($("find").value)}&`;
  // Only an unsorted list has pages.
  const list = await (sort ? readList(path, "connections", 100) : ask(`${path}limit=100`, "connections"));
  // Another page, or search, has been asked for meanwhile.
  if (own !== asked) return;
  next = list.next;
  $("more").hidden = !next;
  $("first").hidden = !after;
  fill("connections", list.rows ?? list.connections, (c) => c.id, (c) => [...who(c), follows(c), time(c.age_s), received(c), bytes(c.bytes_out), c.kind === "http" ? "" : ending(c)], list.note ?? missingCores(list.unanswered));
}
$("find").oninput = $("sort").onchange = () => page().catch(quiet);
$("more").onclick = () => page(next).catch(quiet);
$("first").onclick = () => page().catch(quiet);
$("session").oninput = lists;
$("sessions").onclick = (event) => {
  const row = event.target.closest("tbody tr");
  if (row) { $("filter").value = JSON.stringify({ session: row.dataset.key }); follow(); }
};

// ── events ──

let tail = null;
/** What brings the same events in a terminal. */
function curl(query) {
  const guarded = about.settings.some((s) => s.name === "token" && s.value === "set");
  const [through, host] = about.address.startsWith("unix:") ? [` --unix-socket ${quoted(about.address.slice(5))}`, "localhost"] : ["", about.address];
  const origin = about.tls && !through ? `https://${host}` : `http://${host}`;
  return `curl -N${through}${guarded ? ' -H "Authorization: Bearer $AEP_TOKEN"' : ""} ${quoted(`${origin}/stream${query && `?${query}`}`)}`;
}
/** Returns the reason in the body of the relay's error response. @param {string} body */
function refusalReason(body) {
  try {
    const { detail, error } = JSON.parse(body);
    return detail ?? error ?? body;
  } catch {
    return body;
  }
}
async function follow() {
  tail?.abort();
  const own = (tail = new AbortController());
  $("follow").textContent = "Pause";
  $("told").textContent = "";
  const line = (what) => {
    $("tail").prepend(what);
    if ($("tail").childElementCount > ROWS) $("tail").lastChild.remove();
  };
  try {
    const filter = compile($("filter").value), sample = $("sample").value || 1;
    const query = filter && `filter=${encodeURIComponent(filter)}`;
    await stream(`tail?sample=${sample}&${query}`, HEARTBEAT_MS + SILENCE_MS, (kind, data) => {
      if (data.startsWith(": refused ")) throw new Error(refusalReason(data.slice(10)));
      if (data.startsWith(": dropped")) return line(el("p", { textContent: `${data.slice(10)} events were dropped because this page read too slowly.` }));
      if (!kind || !data.startsWith("{")) return;
      const event = parseEvent(data), { severity } = event;
      const texts = [cell("type", event.type), cell("says", says(event)), cell("of", event.session ?? event.agent)];
      const row = el("details", { className: severity }, el("summary", {}, clock(event.ms, event.time), severitySign(severity), ...texts));
      row.ontoggle = () => row.lastChild.tagName === "PRE" || row.append(el("pre", { tabIndex: 0 }, `${curl(query)}\n\n${pretty(data)}`));
      line(row);
    }, own.signal);
    $("told").textContent = "The relay ended the stream. Press Follow to continue.";
  } catch (error) {
    if (own.signal.aborted) return;
    $("told").textContent = `Cannot follow events: ${error.message}`;
  }
  if (tail === own) { tail = null; $("follow").textContent = "Follow"; }
}
$("follow").onclick = () => { if (tail) { tail.abort(); tail = null; $("follow").textContent = "Follow"; } else follow(); };
$("filter").onkeydown = $("sample").onkeydown = ({ key, isComposing }) => { if (key === "Enter" && !isComposing) follow(); };
$("clear").onclick = () => $("tail").replaceChildren();

// ── acting ──

/** Shows the state of the latest action at the bottom of the window. */
function showResult(text) {
  setText($("result"), text);
  $("dismiss").hidden = !text;
}
$("dismiss").onclick = () => showResult("");

function describeFailure(error) {
  // A proxy's error or a broken connection can follow the relay's work.
  const isUnknown = error instanceof ForeignAnswer ? !error.ok && !error.asksForSignIn : error instanceof NoAnswer || error instanceof TypeError;
  if (isUnknown) return "The relay did not confirm the action. It may still take effect.";
  return `The action failed: ${error.message === "unauthorized" ? "the admin listener is read-only without AEP_ADMIN_TOKEN" : error.message}.`;
}
async function act(path, member, body, done, failed = describeFailure) {
  showResult("Waiting for the relay…");
  showResult(await ask(path, member, body).then((answer) => (done.call ? done(answer) : done), failed));
}
$("ready").onclick = () => {
  const ready = !seconds.at(-1)?.ready;
  const unready = ready ? "/readyz still returns 503, for another reason than this mark." : "/readyz now returns 503, so load balancers stop sending clients here.";
  act("ready", "ready", { ready }, (answer) => (answer.ready ? "/readyz now reports ready." : unready));
};
$("act").onsubmit = (event) => {
  event.preventDefault();
  const word = $("word").value;
  if (word === "drain") act("drain", "draining", {}, "The relay is draining and will then exit.");
  else if (word === "reload") act("reload", "changed", {}, ({ changed }) => `Settings reloaded. Changed: ${changed.join(", ") || "none"}.`).then(settings).catch(quiet);
  else showResult("Unknown action. Type drain or reload.");
  $("word").value = "";
};

// ── the link ──

const quiet = () => {};
async function settings() {
  about = await ask("state", "settings");
  began = Date.now() - 1000 * about.uptime_s;
  fill("settings", about.settings, (s) => s.name, (s) => [s.name, s.value, s.source]);
  $("lease").hidden = !about.lease;
  if (about.lease) {
    $("lease-role").textContent = about.lease.role;
    fill("leases", [about.lease], (l) => l.store, (l) => [l.store, l.holder ?? "no relay", `${l.term}`, `${(l.remaining_ms / 1000).toFixed(1)} s`, l.error ?? "none"]);
  }
  $("cluster").hidden = !about.cluster;
  if (!about.cluster) return;
  $("cluster-state").textContent = about.cluster.ready ? "in sync with NATS" : "NOT in sync with NATS";
  fill("members", about.cluster.members, (m) => m.instance, (m) => [m.local ? `${m.id} (this relay)` : m.id, m.instance, `${m.lag_ms} ms`]);
}
async function open() {
  for (let wait = 500; ; wait = Math.min(2 * wait, 5000)) {
    live = new AbortController();
    const resumed = live.signal;
    try {
      const accepted = await signIn(root, token);
      if (accepted === null) return login();
      token = accepted;
      $("logout").hidden = !token;
      await settings();
      ends = about.delivery_ends_us;
      $("panel").hidden = false;
      // Without a token nobody may change anything.
      const bare = about.settings.some((s) => s.name === "admin-token" && s.value === "unset");
      for (const control of $("act").elements) control.disabled = bare;
      $("done").textContent = bare ? "This page is read-only. To enable these actions, start the relay with AEP_ADMIN_TOKEN." : "";
      listFailure = "";
      lists();
      await stream("live", SILENCE_MS, (kind, data) => {
        if (!kind) return;
        wait = 500;
        showLink("live", "live");
        if (kind === "history") seconds = JSON.parse(data);
        if (kind === "second") seconds = [...seconds, JSON.parse(data)].slice(-SECONDS);
        draw();
        if (told++ % 2) lists();
      }, resumed);
    } catch (error) { if (error.message === "token") return; }
    if (resumed.aborted) continue;
    showLink("away", "reconnecting");
    showState("state unknown");
    const latest = seconds.at(-1);
    say([`The relay is unreachable or not responding.${latest ? ` The figures below are out of date: they are from ${new Date(latest.t).toLocaleString()}.` : ""}`]);
    await new Promise((done) => setTimeout(done, wait));

    await checkSignOn();
    if (signOn.waiting) say([]);
    await signOn.waiting;
  }
}
// The streams of a frozen tab may never continue, so they are opened again.
document.addEventListener("resume", () => {
  live?.abort();
  if (!tail) return;
  follow();
  $("told").textContent = "Events from the time when this tab was frozen are missing.";
});
document.onvisibilitychange = draw;
matchMedia("(prefers-color-scheme: dark)").onchange = draw;
signOn.onChange = () => { document.title = `${signOn.isSignedOut ? "Signed out · " : ""}aep-relay admin`; };

// `prefix.js` loads this script from below the page's address if that is a prefix.
root = await locateRelay(import.meta.url.startsWith(PREFIX_ROOT) ? PREFIX_ROOT : FILE_ROOT);
signOn.route = { root, path: "state", member: "settings" };
open();
