"""Validates AEP events against the protocol's JSON Schemas.

Usage: schemas.py SCHEMA_DIRECTORY < events.ndjson

Prints one line per violation, then the number of events checked.
"""

import json
import sys
from pathlib import Path

from jsonschema import Draft202012Validator


def violations(schema: Path, value: object) -> list[str]:
    """Returns a message for each way in which the value violates the schema."""
    validator = Draft202012Validator(
        json.loads(schema.read_bytes()),
        format_checker=Draft202012Validator.FORMAT_CHECKER,
    )
    return [f"{e.json_path}: {e.message}" for e in validator.iter_errors(value)]


def main() -> None:
    """Checks the envelope and the payload of each event on standard input."""
    directory = Path(sys.argv[1])
    events = [json.loads(line) for line in sys.stdin.buffer]
    for event in events:
        kind = event["type"]
        found = violations(directory / "aep-event.schema.json", event)
        # Vendor types have no payload schema.
        if not kind.startswith("x."):
            payload = directory / f"{kind}.schema.json"
            found += violations(payload, event.get("data", {}))
        for message in found:
            print(f"{kind}: {message}")
    print(f"checked {len(events)}")


if __name__ == "__main__":
    main()
