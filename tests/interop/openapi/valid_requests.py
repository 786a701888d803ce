"""Calls each operation successfully and with real data, which generated requests rarely achieve."""

import json
import time

from listeners import LOOSE_ATTRIBUTES, TIMEOUT_S, activity_event, bearer
from websockets.sync.client import connect

PHONE = "6ba7b810-9dad-11d1-80b4-00c04fd430c8"
SESSION = {"session_id": "worker"}


def wait_until(read):
    """Returns the first result of `read` that is not empty."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := read()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)
    return result


def list_all_cores(admin, operation_id, query=None):
    """Returns a list that covers every core. The relay omits a core that does not respond within two seconds."""
    return wait_until(lambda: "unanswered" not in (page := admin.call(operation_id, query=query)) and page)


def call_activity_operations(main, admin):
    main.call("publishEvents", body=activity_event("erased", 1))
    main.call("eraseSession", query={"session": "erased"})
    url = main.listener.url.replace("http", "ws", 1) + "/socket"
    with connect(url, additional_headers=bearer(main.listener.token)) as socket:
        hello = {"type": "hello", "versions": ["0.1"], "identity": {"agent": "coder", "instance": 1}}
        event = activity_event("s1", 1, **LOOSE_ATTRIBUTES)
        viewer = {"type": "subscribe", "id": "one", "filter": {"session": "watched"}}
        for frame in (hello, {"type": "subscribe", "id": "all"}, viewer, event, {"type": "ping"}):
            socket.send(json.dumps(frame))
        while json.loads(socket.recv(TIMEOUT_S))["type"] != "pong":
            pass
        assert main.call("listClients")["connections"]
        assert wait_until(lambda: main.call("countViewers", query={"session": "watched"})["viewers"]) == 1
        assert main.call("getHistory")["sessions"]
        assert main.call("getHistory", query={"session": "s1"})["events"]
        assert not main.call("getHistory", query={"session": "s1", "filter": '{"type":"tool.*"}'})["events"]
        assert list_all_cores(admin, "listSessions")["sessions"]
        admin.call("getSession", path={"name": "s1"})
        connection = {"id": list_all_cores(admin, "listConnections", {"kind": "websocket"})["connections"][0]["id"]}
        admin.call("getConnection", path=connection)
        admin.call("disconnectOne", path=connection, body={})


def call_question_operations(main):
    request = {"type": "attention.requested", "data": {"kind": "input", "prompt": "Go on?"}}
    timeout = {"type": "attention.timeout", "subject": "moved-1", "data": {"respond_via": ["oob"]}}
    for event in (activity_event("asks", 1, **request), activity_event("moved", 1, **request)):
        main.call("publishEvents", body=event)
    main.call("publishEvents", body=activity_event("moved", 2, **timeout))
    query = {"limit": 1, "filter": '{"session":["asks","moved"]}'}
    first = main.call("listQuestions", query=query)
    second = main.call("listQuestions", query={**query, "before": first["next"]})
    items = first["questions"] + second["questions"]
    found = {item["event"]["id"]: (item["reason"], len(item.get("updates", []))) for item in items}
    assert found == {"moved-1": ("terminal", 1), "asks-1": ("no-route", 0)}, items


def call_session_operations(main):
    def post(event_id, event_type, payload):
        identity = {"aep_version": "0.1", "id": event_id, "source": "test", "created_at": "2026-01-01T12:00:00Z"}
        result = main.call("postToSession", query=SESSION, body={**identity, "type": event_type, "payload": payload})
        assert result["accepted"] == 1, result

    post("open", "session.opened", {})
    post("subscribe", "subscription.requested", {"types": ["task.submitted"], "delivery_mode": "at_least_once"})
    for task in ("redriven", "deleted"):
        post(task, "task.submitted", {})
        assert main.call("listPendingDeliveries")["records"]
        post(f"failed-{task}", "event.dead_lettered", {"original_event_id": task})
    redriven, deleted = wait_until(lambda: (letters := main.call("listDeadLetters")["records"])[1:] and letters)
    main.call("redriveDeadLetter", path={"id": redriven["id"]})
    main.call("deleteDeadLetter", path={"id": deleted["id"]})
    main.call("deleteSubscription", path={"id": main.call("listSubscriptions")["subscriptions"][0]["id"]})


def call_device_operations(main, admin):
    account = {"name": admin.call("addAccount", body={"name": "deleted"})["name"]}
    token = admin.call("issueUserToken", path=account, body={})["secret"]
    main.call("saveDevice", token, body={"id": PHONE, "type": "mobile", "name": "Phone"})
    main.call("setPushToken", token, body={"deviceId": PHONE, "platform": "ios", "token": "push"})
    main.call("changeDevice", token, path={"id": PHONE}, body={"name": "Renamed"})
    main.call("listDevices", token)
    main.call("deleteDevice", token, path={"id": PHONE})
    main.call("logOut", token)

    admin.call("listAccounts")
    admin.call("issueUserToken", path=account, body={"expires_in_s": 3600})
    admin.call("issueApiKey", path=account, body={"scopes": ["read"]})
    admin.call("revokeUserToken", path={"id": admin.call("listUserTokens", path=account)["tokens"][0]["id"]})
    admin.call("revokeApiKey", path={"id": admin.call("listApiKeys", path=account)["keys"][0]["id"]})
    admin.call("revokeAllCredentials", path=account)
    admin.call("deleteAccount", path=account)


def call_actions(admin):
    admin.call("disconnectMatching", body={"kind": "sse"})
    admin.call("setReadiness", body={"ready": True})
    admin.call("setLogFilter", body={"filter": "info"})
    admin.call("reload", body={})


def call_all(main, admin):
    """Calls every operation except the WebSocket upgrades and `drain`."""
    call_activity_operations(main, admin)
    call_question_operations(main)
    call_session_operations(main)
    call_device_operations(main, admin)
    call_actions(admin)
    for api in (main, admin):
        for operation_id, operation in api.operations.items():
            is_upgrade = "x-websocket-frames" in operation.definition.raw
            if operation_id not in api.succeeded and operation_id != "drain" and not is_upgrade:
                assert operation.method in ("get", "head"), f"call {operation_id} in {__file__}"
                api.call(operation_id)
