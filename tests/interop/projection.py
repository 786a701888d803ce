"""Applies the lines of EVENTS to the SDK's StateProjection, and prints the ids of the pending requests after each."""

import json
import os

from aep_sdk.projection import StateProjection


def main() -> None:
    projection = StateProjection()
    for line in os.environ["EVENTS"].splitlines():
        projection.apply(json.loads(line))
        sessions = projection.state()["sessions"]
        print(json.dumps(sorted(request["id"] for session in sessions for request in session["pending"])))


if __name__ == "__main__":
    main()
