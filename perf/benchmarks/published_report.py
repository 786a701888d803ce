"""The results of `perf/compare published`: a section for each finished measurement, which outlasts an interruption."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from harness.idle_machine import IDLE_CPUS_MAX


@dataclass
class Section:
    command: str
    # The measurement's output, as Markdown.
    text: str
    status: int
    seconds: float
    busy_cpus_before: float
    # The machine, the build and the date, which can change before a run is resumed.
    setting: dict[str, str]

    def problems(self) -> list[str]:
        """Return the reasons not to publish this section."""
        failure = [f"Failed with exit status {self.status}."] if self.status != 0 else []
        return failure + (["The machine was not idle."] if self.busy_cpus_before > IDLE_CPUS_MAX else [])

    def markdown(self, name: str, common_setting: dict[str, str]) -> str:
        facts = {key: value for key, value in self.setting.items() if common_setting.get(key) != value}
        facts |= {"busy CPUs before": f"{self.busy_cpus_before:.2f}", "time": f"{self.seconds:.0f} s"}

        warnings = [f"**{problem}**" for problem in self.problems()]
        return "\n\n".join([f"## {name}", f"`perf/compare {self.command}`", bullets(facts), *warnings, self.text.strip()])


def bullets(facts: dict[str, str]) -> str:
    return "\n".join(f"- {key}: {value}" for key, value in facts.items())


class Report:
    """The page published.md, and the file published.json from which it is written."""

    def __init__(self, directory: Path, names: list[str]) -> None:
        self.page = directory / "published.md"
        self.saved = directory / "published.json"
        self.names = names
        self.sections: dict[str, Section] = {}

    def load(self) -> None:
        """Continue with the sections of an earlier run, if there was one."""
        if self.saved.exists():
            self.sections = {name: Section(**fields) for name, fields in json.loads(self.saved.read_text()).items()}

    def add(self, name: str, section: Section) -> None:
        self.sections[name] = section
        self.saved.parent.mkdir(parents=True, exist_ok=True)

        partial = self.saved.with_suffix(".partial")
        partial.write_text(json.dumps({key: asdict(value) for key, value in self.sections.items()}, indent=1))
        partial.replace(self.saved)
        self.page.write_text(self.markdown())

    def unfinished(self) -> list[str]:
        """Return the measurements that have no section, or one with a problem."""
        return [name for name in self.names if name not in self.sections or self.sections[name].problems()]

    def markdown(self) -> str:
        present = {name: self.sections[name] for name in self.names if name in self.sections}
        missing = [name for name in self.names if name not in present]
        common_setting = next(iter(present.values())).setting
        minutes = sum(section.seconds for section in present.values()) / 60

        parts = ["# Results of `perf/compare published`", bullets(common_setting)]
        parts += [f"**Not measured: {', '.join(missing)}.**"] if missing else []
        parts += [section.markdown(name, common_setting) for name, section in present.items()]
        return "\n\n".join([*parts, f"The measurements took {minutes:.0f} minutes."]) + "\n"
