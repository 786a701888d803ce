// @ts-check
// Starts the watch page, connects its buttons and fields, and draws it.
import { fetchWhole } from "../library/client/http.js";
import { randomId } from "../library/client/protocol.js";
import { addListEntry, addSessionEntry, followAddress, parametersOf, replaceAddress } from "./base/address.js";
import { pacing, redraw } from "./base/frames.js";
import { messageOf } from "./base/history.js";
import { quotedTask } from "./base/hooks.js";
import { conversationNameOf, listsLiveEvents, liveEventOwner } from "./base/live.js";
import { base, closeSockets, isNarrowed, relayNow, state } from "./base/state.js";
import { EventList, ROWS_MAX } from "./events/list.js";
import { Search } from "./events/search.js";
import { Follower } from "./follow.js";
import { recallClosed, recallExpired } from "./questions/closed.js";
import { Inbox } from "./questions/inbox.js";
import { Notifier } from "./questions/notify.js";
import { SessionView } from "./sessions/view.js";
import { $, compile, el, quoted, setText } from "../shared/elements.js";
import { checkSignOn, showLink, signOn } from "../shared/link.js";
import { rememberToken, savedToken, signIn, signOut } from "../shared/token.js";
import { hasTokenLapsed, pageEnd } from "../shared/user.js";
import { count, localTime, today } from "../shared/words.js";
/** @import { QuestionReader } from "./questions/reader.js" */
/** @import { Session } from "./sessions/sessions.js" */
/** @import { AepEvent } from "../shared/event.js" */

/** Milliseconds before an unreachable relay is asked again to check the token. */
const SIGN_IN_RETRY = 2000;
/** Milliseconds between two checks of the user whose token a sign-on proxy adds. */
const USER_CHECK_INTERVAL = 30_000;
/** Maximum milliseconds for which a pressed pointer holds the page still. A browser does not report every release. */
const PRESS_MS = 2000;

/** The sessions of this many of the newest events get their names in the event list. */
const NAMED_EVENTS = 50;

const follower = new Follower(new Notifier(openQuestion), {
  showQuestions,
  onTokenRefused: () => enter(state.token),
  onPastEvents: () => eventList.refresh(),
  // The address of a key that has moved leads to another cell.
  onReconnect: () => $("cell").textContent && inspectRelay().catch(() => undefined),
});
const { roster } = follower;
const inbox = new Inbox(follower, navigateTo);
const eventList = new EventList();
/** The smoothed number of events per second, with the time and the count of its last update. */
const pulse = { rate: 0, at: performance.now(), arrivals: 0 };
/** Counts the calls of `enter`, so that only the latest has an effect. */
let signIns = 0;
/** The date that the lists leave out. */
let omittedDay = today();

const field = (/** @type {string} */ id) => /** @type {HTMLInputElement} */ ($(id));
/** Formats a time for the field "Until". @param {string} time */
const fieldTime = (time) => localTime(Date.parse(time)).slice(0, -4).replace(" ", "T");
const bearer = () => (state.token ? ' -H "Authorization: Bearer $AEP_TOKEN"' : "");

function draw() {
  if ($("watch").hidden) return;
  const { view } = state;
  const { sessions, recent } = follower;
  follower.showDelay();
  follower.announce();
  follower.listOlder();
  if (follower.isCurrent && follower.isListed && !follower.isSplit) state.followedMs = relayNow();
  const listed = sessions.draw(follower.listing.hasMore, navigateTo);
  const session = view && sessions.byName.get(view.name);
  // The session can move the cards, so it is drawn before the inbox checks their places.
  view?.draw(session, eventList);
  inbox.draw();
  loadShown(listed);
  sessions.drawCoverage(follower.coverage);
  $("sessions").ariaBusy = String(follower.isBusy);
  if (view && session?.activity !== "ended") roster.poll();
  sessions.followRoster();
  const source = view ?? follower;
  eventList.draw(view?.store ?? recent, (name) => sessions.nameOf(name), source.isPartial);
  $("first").hidden = !follower.isCurrent || !follower.isListed || isNarrowed() || !!view || !!recent.entries.length || !!sessions.byName.size;
  const isCapped = eventList.hasMore && eventList.limit >= ROWS_MAX;
  const damage = view?.isDamaged ? "Events may be missing, because the relay's history may be damaged. " : "";
  const hasLiveText = view ? !!view.live.turns.size : listed.some((one) => one.hasLiveText);
  const omitted = hasLiveText && !listsLiveEvents() ? "The filter type=stream.* lists deltas. " : "";
  setText($("extent"), damage + omitted + (isCapped ? "Search to find older events. " : "") + source.extent);
  setText($("past"), state.until ? `Showing events until ${localTime(Date.parse(state.until)).slice(0, -4)}. Questions and states are current.` : "");
  $("now").hidden = !state.until;
  $("older").hidden = isCapped || !(eventList.hasMore || source.canLoad);
  $("all").hidden = !source.canLoad;
  field("download").disabled = !!view?.isDownloading;
  setText($("pulse"), `${pulse.rate < 10 ? pulse.rate.toFixed(1) : count(Math.round(pulse.rate))} events/s`);
}

/** Loads what the cards and the visible rows say about their sessions. @param {Session[]} listed */
function loadShown(listed) {
  const { loader, sessions, recent } = follower;
  if (!loader) return;
  const selected = state.view && sessions.byName.get(state.view.name);
  if (selected) loader.loadRow(selected);
  const cards = [...inbox.open.keys(), ...inbox.closed.map(({ question }) => question)];
  const events = state.view ? [] : recent.entries.slice(-NAMED_EVENTS).flatMap(({ event }) => event ?? []);
  for (const name of [...cards.map(({ session }) => session), ...events.map((event) => liveEventOwner(event) ?? event.session)]) {
    const session = name !== undefined && sessions.byName.get(name);
    if (session) loader.loadName(session);
  }
  for (const { session: name, event } of inbox.open.keys()) {
    const session = sessions.byName.get(name);
    if (session && event && !quotedTask(event)) loader.loadTask(session);
  }
  loader.loadVisible(listed);
  // The page does not receive the tool calls and steps, which show that an agent works.
  if (follower.isCurrent && follower.isSplit) loader.refreshStates(selected ? [selected, ...listed] : listed);
  loader.loadSilent();
  if (sessions.search.words.length) loader.loadForSearch(follower.listing.isLoading, follower.isSplit);
}

/** Shows the linked question, and then the others. Each step has a slow link to itself. @param {QuestionReader} reader @param {AbortSignal} signal */
async function showQuestions(reader, signal) {
  const { linked } = inbox;
  if (linked && !linked.isRead) {
    await reader.readLinked(linked);
    if (!inbox.linkedQuestion()) await recallClosed(follower, linked, signal);
    signal.throwIfAborted();
    linked.isRead = true;
    const question = inbox.linkedQuestion();
    if (question) await showCards(inbox.add(question));
  }
  await reader.allRead();
  follower.hasStarted = true;
  await showCards();
}

/** Draws the cards as soon as they are complete. On a slow device, the next frame would wait behind the load that follows. @param {Promise<void>} [adding] */
async function showCards(adding) {
  await Promise.all([adding, follower.sessions.hasQuestions && roster.poll()]);
  inbox.select();
  await Promise.all([...inbox.open.values()].map(({ filling }) => filling));
  if (performance.now() >= pacing.pressedUntil) draw();
}

/** Shows the date of the listed times once their day has ended. */
function showPastDates() {
  if (omittedDay === today()) return;

  omittedDay = today();
  for (const day of $("watch").querySelectorAll(".day")) day.classList.toggle("today", day.textContent?.trim() === omittedDay);
}

/** Shows or hides the filter and the events on a small screen. @param {boolean} isUnfolded */
function setUnfolded(isUnfolded) {
  $("fold").ariaExpanded = String(isUnfolded);
  $("watch").classList.toggle("folded", !isUnfolded);
}

function tick() {
  showPastDates();
  const seconds = (performance.now() - pulse.at) / 1000;
  if (seconds > 0.5) {
    pulse.rate += ((follower.arrivals - pulse.arrivals) / seconds - pulse.rate) * Math.min(1, seconds * 0.3);
    Object.assign(pulse, { at: performance.now(), arrivals: follower.arrivals });
  }
  follower.announce();
  if (follower.isCurrent) follower.reader?.poll(follower.isSplit);
  if (state.view?.error && state.view.before === undefined && follower.isCurrent) state.view.load();
  redraw();
}

/** Selects a session, and shows one of its questions first. @param {string} session @param {string} id */
function openQuestion(session, id) {
  if (state.view?.name !== session) navigateTo(session);
  inbox.linked = { session, id, isRead: follower.isListed };
  saveAddress();
  draw();
}

/** @param {AepEvent[]} events A page of the selected session's events. */
function onViewLoad(events) {
  for (const event of events) roster.applyLateAck(event);
  const session = events.map((event) => follower.sessions.apply(event)).at(-1);
  // A link may name a conversation's live session.
  const conversation = state.view && !follower.sessions.byName.has(state.view.name) && conversationNameOf(state.view.name);
  if (conversation) return selectSession(conversation);

  // A view of the past lacks the later answers.
  if (session && state.view && !state.until) recallExpired(session, state.view.store.sorted().flatMap(({ event }) => event ?? []));
  eventList.refresh();
}

/** Opens the session that the user chose. Without a name, or with that of the selected session, returns to the list. @param {string} [name] */
function navigateTo(name) {
  const isOpening = name !== undefined && name !== state.view?.name;
  if (isOpening) addSessionEntry();
  else addListEntry();

  selectAndFocus(isOpening ? name : undefined);
}

/** Selects a session and focuses its title. Without a name, focuses the row of the session that closes. @param {string} [name] */
function selectAndFocus(name) {
  const previous = state.view && follower.sessions.byName.get(state.view.name);
  selectSession(name);

  const button = previous?.row?.querySelector("button");
  if (state.view) $("line-title").focus();
  else (button?.isConnected ? button : $("side-title")).focus();
}

/** Shows the session and the question that an address names. @param {URLSearchParams} parameters */
function showAddress(parameters) {
  selectAndFocus(parameters.get("session") ?? undefined);
  if (state.view && parameters.has("question")) openQuestion(state.view.name, parameters.get("question") ?? "");
}

/** Selects a session, or shows all sessions. @param {string} [name] */
function selectSession(name) {
  state.view?.close();
  inbox.linked = undefined;
  const isShown = name !== undefined;
  state.view = isShown ? new SessionView(roster, name, onViewLoad) : undefined;
  if (follower.isListed) state.view?.reload(follower.isSplit);
  $("watch").classList.toggle("selected", isShown);
  $("line").hidden = !isShown;
  $("clear").hidden = isShown;
  for (const id of ["passages", "spans", "commands", "log"]) $(id).replaceChildren();
  eventList.reset();
  saveAddress();
  // On a small screen, the session opens above the list from which it was selected.
  if (isShown) window.scrollTo(0, 0);
  draw();
}

/** Keeps what the page shows in the address, so that a reload shows the same. */
function saveAddress() {
  const parameters = new URLSearchParams();
  if (field("query").value.trim()) parameters.set("filter", field("query").value.trim());
  if (state.until) parameters.set("until", state.until);
  if (state.view) parameters.set("session", state.view.name);
  if (inbox.linked) parameters.set("question", inbox.linked.id);
  replaceAddress(parameters);
}

function applyFilter() {
  const listedLive = listsLiveEvents();
  setText($("wrong"), "");
  try {
    const json = compile(field("query").value);
    state.filter = json ? JSON.parse(json) : undefined;
  } catch (error) {
    setText($("wrong"), error instanceof SyntaxError ? `The filter is not valid JSON: ${error.message}` : messageOf(error));
    // The previous filter stays. A page that is not watching yet starts with it, so that it shows the questions.
    if (follower.client.status.state !== "closed") return;
  }
  const { view, until } = state;
  // The field has whole seconds, and no time zone. Unless it was changed, the time from a link stays exact.
  const ms = Date.parse(field("until").value);
  if (!until || ms !== Date.parse(fieldTime(until))) state.until = Number.isNaN(ms) ? undefined : new Date(ms + 999).toISOString();
  if (view && (state.until !== until || (listedLive && view.live.turns.size))) selectSession(view.name);
  saveAddress();
  follower.clear();
  eventList.reset();
  follower.start();
}

/** Reads the relay's clock and cell, and whether it allows commands. */
async function inspectRelay() {
  const get = (/** @type {string} */ path) => fetchWhole(new URL(path, base), { cache: "no-store" });
  const health = await get("healthz");
  const offset = Date.parse(health.headers.get("date") ?? "") - Date.now();
  // The header has whole seconds, so a small difference means nothing.
  state.clockOffset = Math.abs(offset) > 5000 ? offset : 0;
  const facts = await health.json();
  if (facts.cell) setText($("cell"), `This page shows only the cell ${facts.cell}.`);
  // A page needs no token if the relay has none, or if a sign-on proxy adds one. Only `/connections` tells which. A
  // client that gets no counts may not read it, but then it has a scoped token, and so the relay allows commands.
  const mayInspect = "sessions" in facts;
  state.hasCommands = !mayInspect || (await (await get("connections")).json()).relay?.control !== false;
}

/** Starts watching with this token, or asks for another one. @param {string} candidate */
async function enter(candidate) {
  const mine = ++signIns;
  follower.stop();
  const accepted = await signIn(base, candidate).catch(() => undefined);
  if (accepted === undefined) await checkSignOn();
  // If this fails, the page offers commands, and shows the relay's answer to them.
  if (typeof accepted === "string") await inspectRelay().catch(() => (state.hasCommands = true));
  if (mine !== signIns || pageEnd.aborted) return;
  if (accepted === undefined) {
    showLink("away", "relay unreachable");
    if (signOn.waiting) return void signOn.waiting.then(() => mine === signIns && enter(candidate));
    return void setTimeout(() => mine === signIns && enter(candidate), SIGN_IN_RETRY);
  }
  state.token = accepted ?? "";
  if (accepted !== null && field("remember").checked) rememberToken(state.token);
  const wasHidden = $("watch").hidden;
  $("login").hidden = accepted !== null;
  $("watch").hidden = $("notify").hidden = accepted === null;
  $("logout").hidden = !state.token;
  if (accepted === null) {
    showLink("connecting", "token required");
    if (hasTokenLapsed) follower.notifier.reportSignOut("The token has expired or was revoked.");
    if (candidate || hasTokenLapsed) setText($("denied"), "The relay rejected this token. Check it and try again.");
    $("token").focus();
    return;
  }
  if (wasHidden && state.view) $("line-title").focus({ preventScroll: true });
  const url = base === "http://127.0.0.1:8787/" ? "" : ` --url ${quoted(base.replace(/\/$/, ""))}`;
  // The examples' sessions must have the address's key. Only characters that need no quoting are copied.
  const prefix = ($("cell").textContent && /\/k\/([\w.-]+\/)$/.exec(base)?.[1]) || "";
  $("install").textContent = `aep-relay hook install codex --capture redacted --wait-while-away${url}${prefix && ` --session-prefix=${prefix}`}`;
  $("tokenless").hidden = state.hasCommands;
  $("tokened").hidden = !state.hasCommands;
  $("hello").textContent = `curl ${quoted(`${base}events`)}${bearer()} \\
  -H 'Content-Type: application/json' \\
  -d '{"aep":"0.1","id":"${randomId().slice(0, 8)}","type":"run.started","time":"${new Date().toISOString()}",
    "source":"aep://laptop/agent/coder","agent":"coder","session":"${prefix}s1","run":"r1","seq":1,
    "data":{"trigger":"user"}}'`;
  applyFilter();
}

/** Copies text without `navigator.clipboard`, which needs HTTPS. @param {string} text @param {HTMLElement} button @param {string} name */
function copy(text, button, name) {
  const area = el("textarea", { value: text });
  document.body.append(area);
  area.select();
  if (document.execCommand("copy")) button.textContent = "Copied";
  area.remove();
  button.focus();
  setTimeout(() => button.replaceChildren(name), 1500);
}

/** What each button does. The page is drawn again afterwards. @type {Record<string, () => unknown>} */
const ACTIONS = {
  all: () => (state.view ?? follower.preview)?.loadOlder(true),
  clear() {
    follower.clear();
    eventList.reset();
  },
  copy: () => copy($("hello").textContent ?? "", $("copy"), "Copy"),
  "copy-install": () => copy($("install").textContent ?? "", $("copy-install"), "Copy"),
  curl() {
    const filter = state.view ? { ...state.filter, session: state.view.sessions } : state.filter;
    const parameter = filter ? ` --data-urlencode ${quoted(`filter=${JSON.stringify(filter)}`)}` : "";
    copy(`curl -NG ${quoted(`${base}stream`)}${bearer()}${parameter}`, $("curl"), "Copy as curl");
  },
  "dismiss-loss"() {
    follower.loss.dismiss();
    // The button is about to disappear.
    $("side-title").focus({ preventScroll: true });
  },
  async download() {
    await state.view?.download();
    draw();
    if (state.view?.downloadNotice) inbox.reveal($("withheld"));
  },
  earlier: () => state.view?.showEarlierMessages(),
  fold: () => setUnfolded($("watch").classList.contains("folded")),
  logout: signOut,
  more: () => follower.sessions.showMore(),
  notify: () => follower.notifier.toggle(),
  now() {
    field("until").value = "";
    field("until").focus();
    applyFilter();
  },
  older() {
    if (!eventList.hasMore) (state.view ?? follower.preview)?.loadOlder();
    eventList.showMore();
  },
  pause: () => eventList.togglePause(),
  shut: () => navigateTo(),
  tidy() {
    inbox.hideClosed();
    // The button is about to disappear.
    ([...inbox.open.values()][0]?.element ?? $("find")).focus();
  },
};
for (const [id, action] of Object.entries(ACTIONS)) {
  $(id).onclick = () => {
    action();
    draw();
  };
}

$("login").onsubmit = (event) => {
  event.preventDefault();
  enter(field("token").value.trim());
  field("token").value = $("denied").textContent = "";
};
$("filter").onsubmit = (event) => {
  event.preventDefault();
  applyFilter();
};
$("search").oninput = () => {
  eventList.search = new Search(field("search").value);
  eventList.refresh();
};
$("find").oninput = () => {
  follower.sessions.search = new Search(field("find").value);
  follower.loader?.endSearch();
  redraw();
};
window.onpointerdown = () => {
  pacing.pressedUntil = performance.now() + PRESS_MS;
};
window.onpointerup = window.onpointercancel = () => {
  pacing.pressedUntil = 0;
  redraw();
};
// A card says whether its buttons cover the rest of its request, and sessions are read as they come into view.
window.addEventListener("scroll", () => (inbox.open.size || follower.loader) && redraw(), true);
followAddress(showAddress);
pacing.onFrame = draw;
signOn.route = { root: base, path: "history?limit=0", member: "sessions" };
signOn.onChange = () => follower.onSignOnChange();
// The user may have signed out at a proxy in another tab.
window.onfocus = checkSignOn;
setInterval(() => follower.checkProxyUser(), USER_CHECK_INTERVAL);
pageEnd.addEventListener("abort", closeSockets);
setInterval(tick, 1000);

const linked = parametersOf(location.href);
field("query").value = linked.get("filter") ?? "";
const linkedMs = Date.parse(linked.get("until") ?? "");
if (!Number.isNaN(linkedMs)) {
  state.until = new Date(linkedMs).toISOString();
  field("until").value = fieldTime(state.until);
}
setUnfolded(linked.has("filter") || linked.has("until"));
if (linked.has("token") && linked.get("remember") === "1") field("remember").checked = true;
// Selecting rewrites the address, which removes a token from the address bar.
showAddress(linked);
enter(linked.get("token") ?? savedToken());
