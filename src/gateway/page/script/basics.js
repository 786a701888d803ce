// The watch page. A live stream brings the events, and is resumed with the positions of all sessions; what the relay
// holds of sessions without a position is read back once for each connection. These files are one module, in the order
// of `page/mod.rs`; this one has what the next ones use.
//
// Invariants: what arrives is read at once, and drawn at most once a frame; whatever is kept has a bound; what others
// wrote becomes text, never markup.

const ROWS = 500; // events in the list, and events that wait to be drawn
const SHOWN_CHARS = 32 << 20; // their text
const BACK_CHARS = 8 << 20; // read back of what the relay holds
const SESSIONS = 500; // remembered
const FROM_CHARS = 16 << 10; // positions in one request: a head has 64 KiB
const SAFE_FROM_CHARS = 2000; // a list of positions this short passes any proxy
const SPANS = 300; // bars of a timeline
const SILENCE = 60_000; // ms: the relay says something every 25 s

const base = location.href.replace(/[?#].*/, "");

/** Empty if the relay has no token. */
let token = "";
/** As attr-match JSON; nothing for all events. */
let filter = "";

/** Returns whether a filter can name this session. The relay allows `*` only in types. */
const isFilterable = (session) => !session.includes("*");

/** A request, with the token if there is one. */
function ask(path, query = {}, signal) {
  const url = new URL(path, base);
  for (const [name, value] of Object.entries(query)) if (value) url.searchParams.set(name, value);
  return fetch(url, { signal, cache: "no-store", headers: token ? { authorization: `Bearer ${token}` } : {} });
}
