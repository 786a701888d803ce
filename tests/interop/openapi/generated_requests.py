"""Checks both listeners with schemathesis: first with chosen requests, then with generated valid and invalid ones."""

import valid_requests
from conformance import CheckedApi
from hypothesis import HealthCheck, Phase, given, settings
from listeners import ADMIN, MAIN
from schemathesis import GenerationMode

# Requests for each operation, in each generation mode.
EXAMPLES = 8
# The relay responds with 503 above eight `/tail` streams, and notices a closed one only after a moment.
TAIL_EXAMPLES = 3
# The schema keywords that make some values of a parameter invalid.
CONSTRAINTS = {"$ref", "enum", "format", "minimum", "pattern"}
# The same requests in every run. A failure is not shrunk, because repeating a request can have another result.
REPEATABLE = settings(derandomize=True, deadline=None, phases=[Phase.generate], suppress_health_check=list(HealthCheck))


def send_generated(api, operation_id, mode, token):
    @settings(REPEATABLE, max_examples=TAIL_EXAMPLES if operation_id == "tailEvents" else EXAMPLES)
    @given(api.operations[operation_id].as_strategy(generation_mode=mode))
    def check(case):
        api.send(case, token)

    check()


def generation_modes(operation):
    """Returns the kinds of request to generate. The search for invalid input is slow if any text is valid."""
    parameters = [parameter.definition for parameter in operation.iter_parameters()]
    is_constrained = any(CONSTRAINTS & parameter.get("schema", {}).keys() for parameter in parameters)
    if is_constrained or "requestBody" in operation.definition.raw:
        return [GenerationMode.POSITIVE, GenerationMode.NEGATIVE]
    return [GenerationMode.POSITIVE] if parameters else []


def check_operations(api, account_token):
    # Reads come first, so that they find the relay as the chosen requests left it. For example, it is still ready.
    for operation_id, operation in sorted(api.operations.items(), key=lambda item: item[1].method != "get"):
        definition = operation.definition.raw
        token = account_token if "devices" in definition["tags"] else None
        if definition["security"]:
            api.send(operation.Case(path_parameters={"id": "any", "name": "any"}), "wrong-token")
        if operation_id != "drain" and operation.method != "head":
            for mode in generation_modes(operation):
                send_generated(api, operation_id, mode, token)


main, admin = CheckedApi(MAIN), CheckedApi(ADMIN)
valid_requests.call_all(main, admin)
admin.call("addAccount", body={"name": "ann"})
user_token = admin.call("issueUserToken", path={"name": "ann"}, body={})["secret"]
check_operations(main, user_token)
check_operations(admin, user_token)
admin.call("drain", body={})
