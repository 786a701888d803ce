#!/usr/bin/env python3
"""Fails if the README, a page for users, or all of them together have too many words."""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TOTAL_WORDS = 56_000
PAGE_WORDS = 1_800
README_WORDS = 1_100
NOT_COUNTED = ("docs/SUMMARY.md", "docs/changelog.md", "docs/contributing/")
# The protocols and the generated tables count only towards the total.
LONG_PAGES = ("docs/reference/protocol-", "docs/reference/settings.md", "docs/reference/metrics.md")


def count_words(page: str) -> int:
    """Counts like `wc -w`, code included, but without bare punctuation such as a table's bars."""
    words = (ROOT / page).read_text(encoding="utf-8").split()
    return sum(any(character.isalnum() for character in word) for word in words)


def main() -> None:
    paths = sorted(str(file.relative_to(ROOT)) for file in ROOT.glob("docs/**/*.md"))
    pages = {path: count_words(path) for path in paths if not path.startswith(NOT_COUNTED)}
    readme = count_words("README.md")
    total = readme + sum(pages.values())
    print(f"length: {total} words for users")

    lengths = [(path, words, PAGE_WORDS) for path, words in pages.items() if not path.startswith(LONG_PAGES)]
    lengths += [("README.md", readme, README_WORDS), ("the manual", total, TOTAL_WORDS)]
    excess = [f"length: {name} has {words} words, over {limit}" for name, words, limit in lengths if words > limit]
    if excess:
        sys.exit("\n".join(excess))


if __name__ == "__main__":
    main()
