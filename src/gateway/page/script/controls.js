// The filter box and the buttons, the second hand, and the beginning.

function apply() {
  $("wrong").textContent = "";
  try {
    filter = compile($("query").value);
  } catch (error) {
    $("wrong").textContent = error instanceof SyntaxError ? `The filter is not valid JSON: ${error.message}` : error.message;
    return;
  }
  keep();
  watch();
}

/** Filter and session stay in the address, behind the #, which no request bears: so a reload shows the same. */
function keep() {
  const state = new URLSearchParams();
  if ($("query").value.trim()) state.set("filter", $("query").value.trim());
  if (line) state.set("session", line.name);
  history.replaceState(null, "", `#${state}`);
}

const bearer = () => (token ? ' -H "Authorization: Bearer $AEP_TOKEN"' : "");

function copy(text, button, name) {
  // Not by navigator.clipboard, which is there on secure origins only.
  const area = el("textarea", { value: text });
  document.body.append(area);
  area.select();
  if (document.execCommand("copy")) button.textContent = "Copied";
  area.remove();
  button.focus();
  setTimeout(() => button.replaceChildren(name), 1500);
}

function say(state, text) {
  $("link").dataset.state = state;
  if ($("link").textContent !== text) $("link").textContent = text;
}

function tick() {
  const now = performance.now();
  const passed = (now - ticked) / 1000;
  if (passed > 0.9) {
    const settle = (old, fresh) => old + (fresh / passed - old) * Math.min(1, passed * 0.3);
    rate = settle(rate, arrivals);
    arrivals = 0;
    for (const session of sessions.values()) [session.rate, session.fresh] = [settle(session.rate, session.fresh), 0];
    ticked = now;
    // A link that says nothing is none: a machine that slept does not hear of the end.
    if (Date.now() - heard > SILENCE) link?.abort();
  }
  if (document.hidden || $("watch").hidden) return;
  drawn = now;
  drawSessions();
  $("pulse").textContent = `${rate < 10 ? rate.toFixed(1) : count(Math.round(rate))} events/s`;
  line?.channel.poll();
  if (line && !line.busy) {
    if (line.stale || filter) readLine(line);
    else if (line.spans.some((one) => one.state === "open")) drawLine();
  }
}

/** Starts watching with this token, or asks for another one. */
async function enter(candidate) {
  const mine = ++life;
  const accepted = await signIn(candidate).catch(() => undefined);
  if (mine !== life) return;
  if (accepted === undefined) {
    say("away", "relay unreachable");
    return void setTimeout(() => mine === life && enter(candidate), 2000);
  }
  token = accepted ?? "";
  $("login").hidden = accepted !== null;
  $("watch").hidden = accepted === null;
  $("logout").hidden = !token;
  if (accepted === null) {
    say("connecting", "token required");
    if (candidate) $("denied").textContent = "The relay rejected this token. Check it and try again.";
    $("token").focus();
    return;
  }
  // One that has just happened, and is new whenever it is shown.
  $("hello").textContent = `curl ${quoted(`${base}events`)}${bearer()} \\
  -H 'Content-Type: application/json' \\
  -d '{"aep":"0.1","id":"${fresh().slice(0, 8)}","type":"run.started","time":"${new Date().toISOString()}",
    "source":"aep://laptop/agent/coder","agent":"coder","session":"s1","run":"r1","seq":1,
    "data":{"trigger":"user"}}'`;
  apply();
}

$("login").onsubmit = (event) => {
  event.preventDefault();
  enter($("token").value.trim());
  $("token").value = $("denied").textContent = "";
};
$("filter").onsubmit = (event) => {
  event.preventDefault();
  apply();
};
$("pause").onclick = () => {
  paused = !paused;
  byOpening = false;
  draw();
};
$("clear").onclick = () => {
  wipe();
  draw();
};
$("copy").onclick = ({ target }) => copy($("hello").textContent, target, "Copy");
$("curl").onclick = ({ target }) => {
  const asked = filter && ` --data-urlencode ${quoted(`filter=${filter}`)}`;
  copy(`curl -NG ${quoted(`${base}stream`)}${bearer()}${asked}`, target, "Copy as curl");
};
$("steer").onclick = () => {
  line.channel.want();
  drawControls();
};
$("tidy").onclick = hideClosedQuestions;
$("logout").onclick = signOut;
$("shut").onclick = () => open();
$("only").onclick = () => {
  $("query").value = /^$|[\s",]/.test(line.name) ? JSON.stringify({ session: line.name }) : `session=${line.name}`;
  apply();
};
document.addEventListener("visibilitychange", tick);
setInterval(tick, 1000);

const state = new URLSearchParams(location.hash.slice(1));
$("query").value = state.get("filter") ?? "";
// `open` rewrites the address, which removes a token from the address bar.
open(state.get("session") ?? undefined);
enter(state.get("token") ?? savedToken());
// Pasting a link that differs only after the # does not load the page by itself.
window.onhashchange = () => location.reload();
