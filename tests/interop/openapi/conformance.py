"""Sends requests through schemathesis, which checks each response against the listener's description."""

import requests
import schemathesis
from listeners import TIMEOUT_S, bearer
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi import checks

CHECKS = [
    not_a_server_error,
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_headers_conformance,
    checks.response_schema_conformance,
]


def truncate_event_stream(response, **_):
    """Ends an event stream after its headers, because most streams never end."""
    if response.headers.get("content-type", "").startswith("text/event-stream"):
        response._content = b""
        response.close()


class CheckedApi:
    """The operations of one listener."""

    def __init__(self, listener):
        self.listener = listener
        schema = schemathesis.openapi.from_dict(listener.description())
        schema.config.generation.update(with_security_parameters=False)
        operations = [result.ok() for result in schema.get_all_operations()]
        self.operations = {operation.definition.raw["operationId"]: operation for operation in operations}
        self.succeeded = set()
        self.session = requests.Session()
        self.session.hooks["response"].append(truncate_event_stream)

    def send(self, case, token=None):
        """Sends a request, and fails if the response differs from the description."""
        headers = {"Accept": "text/html, */*", **bearer(token or self.listener.token)}
        response = case.call(base_url=self.listener.url, session=self.session, headers=headers, timeout=TIMEOUT_S)
        case.validate_response(response, checks=CHECKS)
        return response

    def call(self, operation_id, token=None, path=None, query=None, body=None):
        """Sends a request that must succeed, and returns its JSON body, if it has one."""
        content = {} if body is None else {"body": body, "media_type": "application/json"}
        response = self.send(self.operations[operation_id].Case(path_parameters=path, query=query, **content), token)
        assert 200 <= response.status_code < 300, f"{operation_id}: {response.status_code} {response.text}"
        self.succeeded.add(operation_id)
        is_json = response.content and "application/json" in response.headers["content-type"][0]
        return response.json() if is_json else None
