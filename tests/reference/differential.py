"""Sends the same traffic to aep-relay and the reference relay, and fails on any undocumented difference.

Usage: differential.py PATH_TO_AEP_RELAY [FIRST_SEED [SEED_COUNT]]
"""

import contextlib
import random
import re
import subprocess
import sys

from cases import CASES, Case, subscribe
from clients import REFERENCE, ROOT, TOKEN, Server, command, event, wait_until

# Documented differences that have no case. Timers and startup are out of reach; `covers` allows for `error-line`.
WITHOUT_CASE = {"heartbeats", "slow-consumers", "settings", "error-line"}


def covers(ours, theirs, name=None):
    """Returns whether our result has everything in the reference's. Only events must not have extra members."""
    if name in ("detail", "uptime_s"):
        return type(ours) is type(theirs)
    if name == "line":
        return ours == theirs + 1
    if isinstance(ours, dict) and isinstance(theirs, dict) and theirs.get("aep") != "0.1":
        return all(key in ours and covers(ours[key], value, key) for key, value in theirs.items())
    if isinstance(ours, list) and isinstance(theirs, list):
        return len(ours) == len(theirs) and all(map(covers, ours, theirs))
    return ours == theirs


def random_script(server, _name, seed):
    """Publishes, subscribes, resumes, sends commands and asks for the roster, in an order that the seed decides."""
    choice = random.Random(seed).choice
    next_seq = dict.fromkeys(["a", "b", "c:é", "d"], 0)
    sessions = list(next_seq)
    # Commands carry another agent, and stay out of replays that way (see `command-history`).
    filters = [{"agent": "a", "session": sessions} | rule for rule in [
        {}, {"session": "a"}, {"type": "log.*"}, {"severity": {"gte": "notice"}}, {"step": [1, "x"]}]]
    oddities = [{}, {}, {"type": "log.emitted"}, {"run": None}, {"severity": "error"}, {"step": 1}, {"user_id": "u"}]

    def new_agent(number):
        accepts = choice([None, ["control.cancel"], ["control.pause"]])
        return server.greeted(identity={"agent": f"a{number}"}, capabilities={"control": {"accepts": accepts}})

    def new_event():
        session = choice(sessions)
        # Now and then an event is sent twice.
        next_seq[session] += choice([0, 1, 1, 1, 1])
        return event(session, next_seq[session], **choice(oddities))

    def query():
        named = dict.fromkeys(choice(sessions) for _ in range(3))
        positions = [{"session": name, "seq": choice([-1, *range(next_seq[name])])} for name in named]
        return {"filter": choice(filters), "from": choice(["all", positions, positions])}

    agents = [new_agent(number) for number in range(2)]
    watchers = [server.greeted(role="consumer") for _ in range(2)]
    seen = []
    for step in range(60):
        action = choice(["post", "post", "send", "subscribe", "resume", "command", "roster", "reconnect"])
        if action == "post":
            result = server.post_lines(*(new_event() for _ in range(choice([1, 3, 9]))))
        elif action == "send":
            result = choice(agents).ask(new_event(), new_event())
        elif action == "subscribe":
            result = choice(watchers).ask({"type": "unsubscribe", "id": 1}, subscribe("", id=1, **query()))
        elif action == "resume":
            result = server.replay(query())
        elif action == "command":
            result = choice(watchers).ask(command(choice(sessions), id=f"c{step}", agent="console"))
        elif action == "roster":
            result = choice(watchers).ask({"type": "roster", "id": step})
        else:
            agents.pop(choice([0, 1])).close()
            wait_until("the agent has left", lambda: server.count("connections") == 3)
            agents.append(new_agent(step + 2))
            result = agents[-1].hello
        seen.append([step, action, result, [client.ask() for client in agents + watchers]])
    return seen


def failure_of(case, servers, session):
    ours, theirs = (case.traffic(server, session, *case.arguments) for server in servers)
    for server in servers:
        server.disconnect_all()
    same = covers(ours, theirs)
    if (not same and case.differs[1](ours)) if case.differs else same:
        return None
    if isinstance(ours, list) and not case.differs:
        ours, theirs = next((pair for pair in zip(ours, theirs, strict=False) if not covers(*pair)), (ours, theirs))
    return f"{case.traffic.__name__}{case.arguments!a}\n  aep-relay: {ours!a}\n  reference: {theirs!a}"


def main(binary, first_seed=0, seed_count=8):
    @contextlib.contextmanager
    def both(settings):
        with Server([binary], settings) as ours, Server(REFERENCE, settings) as theirs:
            yield ours, theirs

    seeds = range(int(first_seed), int(first_seed) + int(seed_count))
    cases = CASES + [Case(random_script, (seed,), settings={}) for seed in seeds]
    failures = 0
    # Servers are replaced before they reach the reference relay's limit of 500 sessions.
    for first in range(0, len(cases), 400):
        with both({}) as shared:
            for number, case in enumerate(cases[first:first + 400]):
                with contextlib.nullcontext(shared) if case.settings is None else both(case.settings) as servers:
                    if failure := failure_of(case, servers, f"s{number}"):
                        print(failure)
                        failures += 1
    print(f"{len(cases)} cases, {failures} unexpected results")

    with Server(REFERENCE, {}) as reference:
        url = f"http://{reference.host}:{reference.port}"
        subprocess.run([binary, "check", url], env={"AEP_TOKEN": TOKEN}, check=True, timeout=60)

    documented = set(re.findall(r"^\| `([a-z0-9-]+)` \|", (ROOT / "docs/guide/migrating.md").read_text(), re.MULTILINE))
    tested = {case.differs[0] for case in CASES if case.differs} | WITHOUT_CASE
    assert documented == tested, f"docs/guide/migrating.md and the cases disagree on {documented ^ tested}"
    return failures > 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
