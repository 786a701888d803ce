"""The table of traffic. Each case takes a server and an unused session name, and returns what a client observes."""

import dataclasses
import signal

from clients import ABSENT, SDK, TOKEN, WebSocket, command, encode, event, sse_messages, without_absent


@dataclasses.dataclass
class Case:
    traffic: object
    arguments: tuple
    # With settings, even empty ones, the case gets servers of its own.
    settings: dict | None = None
    # The name of a documented difference, and a check of aep-relay's result.
    differs: tuple | None = None


CASES = []


def add(traffic, *arguments, **options):
    CASES.append(Case(traffic, arguments, **options))


def subscribe(name, /, **changes):
    return without_absent({"type": "subscribe", "id": "s", "filter": {"session": name}} | changes)


def history(server, name, **query):
    return server.replay({"filter": {"session": name}} | query)


def get(server, _name, method, target, headers=None):
    return server.request(method, target, headers=headers)


def post_event(server, name, changes):
    watcher = server.greeted()
    watcher.ask(subscribe(name, filter={"source": name}))
    response = server.post(event(name, **{"source": name} | changes))
    return [response, watcher.ask(), server.replay({"from": "all", "filter": {"source": name}})]


def send_event(server, name, changes):
    return server.greeted().ask(subscribe(name, filter={"source": name}), event(name, **{"source": name} | changes))


def post_body(server, name, template, headers=None, target="/events"):
    body = template.replace(b"EVENT", b"{MEMBERS}").replace(b"MEMBERS", encode(event(name))[1:-1])
    return [server.request("POST", target, body, headers), history(server, name)["stream"]]


def resume(server, name, *positions):
    server.post_lines(*(event(name, seq, epoch=epoch, id=f"{epoch}:{seq}") for epoch in (0, 2) for seq in (3, 4, 5)))
    start = {"from": [{"session": name} | at if isinstance(at, dict) else at for at in positions]}
    return [server.replay(start), server.greeted().ask(subscribe(name, **start)), history(server, name, **start)]


def last_event_id(server, name, suffix, position, query):
    server.post_lines(*(event(name + suffix, seq) for seq in range(3)))
    return server.replay({"filter": {"session": name + suffix}} | query, {"last-event-id": name + suffix + position})


def filtered(server, name, rules):
    variants = [{"step": 3}, {"step": "3", "run": ""}, {"cost": 0.5, "cause": True}, {"cost": 2.0, "run": None},
                {"cost": 2, "severity": "error"}, {"type": "log.emitted", "subject": "\ud83d"}, {"epoch": 1}]
    server.post_lines(*(event(name, seq, **changes) for seq, changes in enumerate(variants)))
    query = {"from": "all", "filter": {"session": name} | rules if isinstance(rules, dict) else rules}
    return [server.replay(query), server.greeted().ask(subscribe(name, **query))]


def lowered(server, name, level, changes):
    watcher = server.greeted()
    watcher.ask(subscribe(name, capture=level))
    server.post(event(name, **{"capture": "full", "type": "log.emitted", "data": {"prompt": "p", "n": 1}} | changes))
    return [watcher.ask(), history(server, name, capture=level or "")]


def frames(server, _name, *messages):
    return server.greeted().ask(*messages)


def subscriptions(server, name, *changes):
    server.post(event(name, capture="full", data={"prompt": "p"}))
    client = server.greeted()
    return [client.ask(*(subscribe(name, **each) for each in changes)), client.ask(event(name, 1)),
            client.ask(without_absent({"type": "unsubscribe", "id": changes[0].get("id", "s")}), event(name, 2))]


def introduced(server, name, hello):
    client = server.greeted(**hello)
    answers = client.ask(event(name), {"type": "roster", "id": 1})
    server.stream({})
    return [client.hello, answers, server.request("GET", "/connections"), server.request("GET", "/healthz")]


def routed(server, name, capabilities, changes=None, agents=1, kind="run.started"):
    claimants = [server.greeted(role="emitter", capabilities=capabilities) for _ in range(agents)]
    for claimant in claimants:
        claimant.ask(event(name, type=kind))
    return [server.greeted().ask(command(name, **changes or {})), *(claimant.ask() for claimant in claimants)]


def observed_command(server, name, accepts):
    watcher = server.greeted()
    watcher.ask(subscribe(name))
    routed(server, name, {"control": {"accepts": accepts}})
    return [watcher.ask(), history(server, name)["stream"]]


def upgrade(server, _name, headers, target="/socket"):
    return WebSocket(server, headers, target).handshake


def first_message(server, _name, message, count=1, opcode=1):
    client = WebSocket(server).send(message, opcode)
    return [client.receive() for _ in range(count)]


def evicted(server, name, seq):
    server.post_lines(*(event(name, number) for number in range(6)))
    server.post(event("other"))
    return server.replay({"from": [{"session": name, "seq": seq}]})["stream"]


def shutdown(server, name):
    stream, client = server.stream({}), server.greeted()
    server.post_lines(event(name), event(name), event(name, 1))
    server.process.send_signal(signal.SIGTERM)
    while "close" not in (message := client.receive()):
        pass
    return [message, list(sse_messages(stream.getresponse()))]


LINES = {"content-type": "application/x-ndjson"}
NO_TOKEN = {"authorization": ABSENT}
VALUES = [ABSENT, None, "", "text", 0, 7, -1, 1.0, 1.5, True, [], {"a": 1}]

for path in ["/events", "/.well-known/aep", "/stream?live=0&from=[]", "/stream?from={}", "/stream?filter=%7"]:
    for credentials in [{}, NO_TOKEN, {"authorization": "Bearer wrong"}]:
        add(get, "GET", path, credentials)
        add(get, "GET", f"{path}{'&' if '?' in path else '?'}access_token={TOKEN}", credentials)
for path in ["/healthz", "/connections"]:
    add(get, "GET", path, NO_TOKEN)
    add(get, "GET", path, settings={"AEP_TOKEN": ""})
for path in ["/stream", "/connections"]:
    add(get, "OPTIONS", path, NO_TOKEN)
add(get, "GET", "/missing")

ENVELOPES = [{name: value} for value in VALUES for name in [
    "aep", "id", "time", "source", "agent", "session", "seq", "run", "step", "subject", "cause", "traceparent",
    "severity", "capture", "data", "team", "user_id", ""]]
ENVELOPES += [{"type": kind} for kind in [
    "log.emitted", "x.a", "x.a.control", "x.a-b.c.d", "x.a-b.c", "A.b", "a..b", "a.b\n", "attention.routed",
    "agent.idle", "control.cancel", "control.other"]]
ENVELOPES += [{"epoch": value} for value in [None, 2, 2.0, "2"]]
ENVELOPES += [{"time": "2026-01-01T00:00:00.123456"}, {"subject": "cut \ud83d"}, {"id": "\udc00"}, {"\ud800": 1},
              {"big": 1e30}, {"type": "agent.idle", "session": ABSENT, "seq": ABSENT, "run": "r", "step": 1}]
for envelope in ENVELOPES:
    add(post_event, envelope)
    add(send_event, envelope)

for body in [b"", b"\n \n", b"EVENT", b"\r\nEVENT\r\n\r\nEVENT\r\n", b"EVENT\n\x0c\xc2\xa0\n", b"[EVENT]", b"{",
             b"null", b"{\n MEMBERS\n}", b"\xef\xbb\xbfEVENT"]:
    add(post_body, body)
    add(post_body, body, LINES)
for header in [{"content-type": "application/json ; charset=utf-8"}, {"content-type": "text/plain"}, NO_TOKEN,
               {"content-encoding": "utf-8"}, {"content-encoding": "gzip"}, {"aep-version": "1.0"}]:
    add(post_body, b"EVENT", header)
add(post_body, b"EVENT", NO_TOKEN, f"/events?access_token={TOKEN}")
add(post_body, b"EVENT\n" * 5, LINES, settings={"AEP_MAX_BATCH": "2"})
add(post_body, b"EVENT\n" * 50, LINES, settings={"AEP_MAX_BODY": "2048"})

for start_seq in [ABSENT, None, -1, -7, 0, 2, 3, 3.0, 3.5, 99]:
    for start_epoch in [ABSENT, None, 0, 1, 2, "2", 3]:
        # The session has had neither this position nor the next, although it has had earlier ones.
        is_unknown = start_seq in (0, 2, 3, 3.5, 99) and (
            start_epoch in (1, 3) or start_seq == 99 or (start_epoch in (2, "2") and start_seq == 0))
        noticed = ("gap-notices", lambda seen: seen[0]["stream"][1]["comment"].startswith("replay-exhausted"))
        add(resume, without_absent({"epoch": start_epoch, "seq": start_seq}), differs=noticed if is_unknown else None)
for entry in [{"seq": "3"}, {"epoch": -1}, {"session": "unknown"}, {"session": 5}, {"session": None}, "text", 1]:
    add(resume, entry)
add(resume, 1, 2, 3, settings={"AEP_MAX_FROM": "2"})
for extra in [{}, {"from": []}, {"from": ""}, {"from": "all"}]:
    for ending, at in [("", ":0:1"), (":é", ":0:0"), ("", ":0:-1"), ("", "")]:
        is_ignored = at in ("", ":0:-1") and extra.get("from") != "all"
        noted = ("last-event-id", lambda ours: ours["stream"][0]["comment"].startswith("last-event-id-ignored"))
        add(last_event_id, ending, at, extra, differs=noted if is_ignored else None)
for start_seq in [-1, 0, 2, 4]:
    add(evicted, start_seq, settings={"AEP_BUFFER": "3"})

for key, rules in {
    "step": [3, "3", [3.0, "3"]], "run": ["", None, [], "a*", [[1]]], "cause": [True], "subject": ["\ud83d"],
    "cost": [0.5, 2, 2.0, 1e30, "2"], "type": ["log.*", "*", "log*", 5, ["run.*", "log.emitted"]], "epoch": [0, 1.0],
    "severity": [{}, {"gte": "notice"}, {"lte": "info"}, {"gt": "info"}, {"gte": "loud"}, "loud", "info"],
    "capture": ["metadata"], "seq": [1], "traceparent": ["x"], "user_id": ["u"],
}.items():
    for rule in rules:
        add(filtered, {key: rule})
add(filtered, [])

for ceiling in [None, "", False, "none", "metadata", "redacted", "full"]:
    for changed in [{}, {"capture": "redacted"}, {"capture": ABSENT}, {"data": "text"}]:
        add(lowered, ceiling, changed)
    if (SDK / "tests/schemas/types").is_dir():
        add(lowered, ceiling, {"type": "run.started"})
        add(lowered, ceiling, {"type": "attention.requested"})

for value in VALUES:
    if not isinstance(value, (list, dict)):
        add(subscriptions, {"id": value})
    add(frames, without_absent({"type": "ping", "t": value}), without_absent({"type": "unsubscribe", "id": value}),
        without_absent({"type": value}), subscribe("none", id=value, **{"from": 5}))
add(frames, *(without_absent({"type": "roster", "id": value}) for value in VALUES), settings={})
add(frames, {"type": "hello"}, {"type": "pong"}, subscribe("", filter=None), {"type": "unsubscribe", "id": "s"})
add(subscriptions, {"id": ABSENT, "filter": {"session": "none"}}, {"id": ABSENT})
for declared in [{"role": ABSENT, "identity": ABSENT}, {"role": None, "identity": "me", "capabilities": 1},
                 {"role": "emitter", "identity": {"agent": ""}},
                 {"identity": {"agent": 5, "instance": "i", "card": {"a": 1}},
                  "capabilities": {"control": {"accepts": ["control.pause"], "ack_window_ms": 9}, "emits": ["run.*"]}}]:
    add(introduced, declared, settings={})
for first in [{"type": "ping"}, {"type": "hello"}, {"type": "hello", "versions": ["9"]}, event("s")]:
    add(first_message, first)
for header in [{}, NO_TOKEN, {"sec-websocket-protocol": "aep, other"}, {"origin": "https://dashboard.example"}]:
    add(upgrade, header)
add(upgrade, NO_TOKEN, f"/socket?access_token={TOKEN}")

for declared in [ABSENT, None, {}, {"control": None}, {"control": {}}, {"control": True}]:
    add(routed, declared)
for accepted in [None, False, "", [], ["control.pause"], ["control.cancel", 7], "control.pause control.cancel"]:
    add(routed, {"control": {"accepts": accepted}})
add(routed, {}, {"type": "x.acme.control.stop", "data": None, "time": "now"})
add(routed, {}, {}, 0)
add(routed, {}, {}, 2)
add(routed, {}, settings={"AEP_TOKEN": ""})
add(shutdown, settings={})


def refused(name, status):
    return name, lambda seen: seen[0]["status"] == status and not any("aep" in message for message in seen[1])


add(post_body, b"EVENT\n{}", LINES, differs=refused("atomic-batch", 400))
add(post_body, b'{MEMBERS,"agent":"b"}', differs=refused("duplicate-names", 400))
add(post_body, b'{MEMBERS,"a_b":1,"a_b":2}', differs=refused("duplicate-names", 400))
add(post_body, b'{MEMBERS,"run":"\xff"}', differs=refused("invalid-utf8", 400))
add(post_body, b'{MEMBERS,"data":' + b"[" * 200 + b"]" * 200 + b"}", differs=refused("limits", 400))
add(post_body, b"EVENT", {"content-encoding": "br"}, differs=refused("compression", 415))
add(post_body, b"EVENT", {}, "/x/../events", differs=refused("exact-paths", 404))
add(post_body, b"EVENT", {"aep-version": ABSENT}, differs=("more-accepted", lambda seen: seen[0]["status"] == 202))
add(post_event, {"type": "attention.routed", "seq": ABSENT}, differs=("more-accepted", lambda seen: len(seen[1]) == 1))
add(post_event, {"seq": 1e30}, differs=refused("limits", 400))
add(post_event, {"type": "control.cancel", "seq": ABSENT}, differs=refused("post-commands", 403))
for value in ["text", -1, 0.5, {}]:
    add(post_event, {"epoch": value}, differs=("odd-positions", lambda seen: seen[2]["stream"][1]["sse id"][-4:] == ":0:0"))
add(resume, {"seq": "text"}, differs=("odd-positions", lambda seen: seen[0]["status"] == 400))
add(post_event, {"session": "a\nretry: 1"}, differs=("sse-id", lambda seen: "sse id" not in seen[2]["stream"][1]))
add(resume, {}, {}, differs=("delivered-once", lambda seen: len(seen[1]) == 7))
add(subscriptions, {}, {"id": "t"}, differs=("delivered-once", lambda seen: len(seen[1]) == 1))
add(subscriptions, {}, {"filter": {"session": "none"}}, differs=("reused-id", lambda seen: len(seen[2]) == 1))
add(subscriptions, {"from": "all", "capture": "none"}, differs=("replay-ceiling", lambda seen: "data" not in seen[0][1]))
add(lowered, "none", {"user_id": "u"}, differs=("lowering", lambda seen: "user_id" not in seen[0][0]))
add(lowered, "typo", {}, differs=("lowering", lambda seen: seen[0][0]["capture"] == "none"))
add(evicted, 1, settings={"AEP_MAX_SESSIONS": "1"}, differs=("gap-notices", lambda seen: seen[1]["comment"][-3:] == "0:6"))
add(lambda server, name: [server.post(event(name)), server.replay({})], settings={},
    differs=("replay-only", lambda seen: len(seen[1]["stream"]) == 2))
add(observed_command, None, differs=("command-history", lambda seen: seen[1][-1]["id"] == "c1"))
add(observed_command, [], differs=("command-history", lambda seen: len(seen[0]) == 1))
add(routed, {}, {}, 1, "session.ended", differs=("ended-claims", lambda seen: seen[0][0]["code"] == "no-route"))
add(introduced, {"role": "consumer"}, settings={},
    differs=("connection-list", lambda seen: seen[2]["body"]["connections"][0]["sessions"] == []))
add(introduced, {"role": "other"}, settings={},
    differs=("connection-list", lambda seen: seen[2]["body"]["connections"][0]["role"] == "both"))
add(frames, [event("s")], differs=("non-object-frames", lambda seen: seen[0]["code"] == "invalid-json"))
add(frames, b"{", differs=("error-codes", lambda seen: seen[0]["code"] == "invalid-json"))
add(first_message, {}, 2, differs=("error-codes", lambda seen: seen[1] == {"close": 1008}))
add(first_message, b"x", 1, 2, differs=("error-codes", lambda seen: seen == [{"close": 1003}]))
add(get, "PUT", "/events", differs=("error-codes", lambda seen: seen["status"] == 405))
add(upgrade, {"sec-websocket-version": "8"}, differs=("websocket-version", lambda seen: seen[0] == 426))
add(upgrade, {"origin": "https://other.example", "cookie": "a=b"})
add(upgrade, {"origin": "https://other.example", "cookie": "a=b", "user-agent": "Mozilla/5.0"},
    differs=("proxy-token", lambda seen: seen[0] == 403))
add(get, "GET", "/stream?live=0", {"origin": "https://other.example"}, settings={"AEP_TOKEN": ""},
    differs=("other-websites", lambda seen: seen["status"] == 403))
add(get, "GET", "/stream?live=0", {"host": "other.example"}, settings={"AEP_TOKEN": ""},
    differs=("other-websites", lambda seen: seen["status"] == 421))
