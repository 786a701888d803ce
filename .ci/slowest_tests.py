"""Print the slowest tests in a directory of cargo-nextest's JUnit reports, which are named STEP.ANYTHING.xml."""

import sys
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

COUNT = 30


def read_durations(report: Path) -> Iterator[tuple[float, str]]:
    """Yield each test's duration in seconds, and its description."""
    step = report.name.partition(".")[0]
    for test in ElementTree.parse(report).iter("testcase"):
        suite = test.attrib["classname"].rpartition("::")[2]
        has_failed = any(child.tag in ("failure", "error") for child in test)
        yield float(test.get("time", 0)), f"{suite} {test.attrib['name']} ({step}{', failed' if has_failed else ''})"


def main() -> None:
    reports = Path(sys.argv[1]).glob("*.xml")
    durations = sorted((duration for report in reports for duration in read_durations(report)), reverse=True)
    if durations:
        print(f"\nThe slowest of the {len(durations)} tests that cargo-nextest ran:")
    for seconds, description in durations[:COUNT]:
        print(f"{seconds:6.1f} s  {description}")


if __name__ == "__main__":
    main()
