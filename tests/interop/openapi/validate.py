"""Validates the descriptions of both listeners as OpenAPI 3.1."""

from listeners import ADMIN, MAIN
from openapi_spec_validator import OpenAPIV31SpecValidator


def references(value):
    if isinstance(value, dict):
        if "$ref" in value:
            yield value["$ref"]
        yield from references(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from references(item)


for listener in (MAIN, ADMIN):
    document = listener.description()
    OpenAPIV31SpecValidator(document).validate()
    # The validator does not follow the references in extensions, such as `x-websocket-frames`.
    for reference in references(document):
        kind, name = reference.removeprefix("#/components/").split("/")
        assert name in document["components"][kind], f"{reference} does not exist"
    # openapi-python-client omits an operation whose parameter has `content` instead of `schema`.
    operations = [operation for path in document["paths"].values() for operation in path.values()]
    inline = [parameter for operation in operations for parameter in operation.get("parameters", [])]
    for parameter in [*inline, *document["components"]["parameters"].values()]:
        assert "content" not in parameter, f"give the parameter {parameter['name']} a schema"
