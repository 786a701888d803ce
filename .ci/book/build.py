#!/usr/bin/env python3
"""Builds the manual as a book, and checks every link and anchor in its HTML. Needs mdbook.

Usage: .ci/book/build.py DIRECTORY

The book must work without the repository. So a linked file that is not a page of the manual, such as an example or a
benchmark's report, becomes a page under repository/.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
DOCS = ROOT / "docs"
IMAGES = {".png", ".svg"}
LANGUAGES = {".mjs": "js", ".py": "python", ".rs": "rust"}
# Code is matched too, so that text in it is not taken for a link.
CODE_OR_LINK = re.compile(
    r"(?P<ticks>`+).*?(?P=ticks)|\]\((?P<path>[^)#:\s]+)(?P<anchor>#[^)\s]*)?\)",
    re.DOTALL,
)


def is_manual_page(file: Path) -> bool:
    return file.is_relative_to(DOCS) and file.suffix == ".md"


def path_in_book(file: Path) -> Path:
    """Returns the path of a repository file's copy, relative to the book's sources."""
    if file == DOCS / "SUMMARY.md":
        return Path("contents.md")
    if is_manual_page(file):
        return file.relative_to(DOCS)
    # Web hosts leave out hidden folders.
    path = Path("repository", *(part.lstrip(".") for part in file.relative_to(ROOT).parts))
    return path if file.suffix in {".md", *IMAGES} else Path(f"{path}.md")


def as_markdown(file: Path) -> str:
    """Returns a page's text, a list of a folder's files, or any other file as a code block."""
    title = f"# `{file.relative_to(ROOT)}`\n\n"
    if file.is_dir():
        names = sorted(child.name for child in file.iterdir() if child.is_file())
        return title + "".join(f"- [`{name}`]({file.name}/{name})\n" for name in names)
    text = file.read_text(encoding="utf-8")
    if file.suffix == ".md":
        return text
    return f"{title}`````{LANGUAGES.get(file.suffix, 'text')}\n{text.rstrip()}\n`````\n"


def rewrite_links(file: Path, linked: list[Path]) -> str:
    """Returns a file's page, with links to the book's copies. Adds the links' targets to `linked`."""

    def rewrite(match: re.Match[str]) -> str:
        if not match["path"]:
            return match[0]
        target = (file.parent / match["path"]).resolve()
        if not (target.exists() and target.is_relative_to(ROOT)):
            sys.exit(f"book: {file.relative_to(ROOT)} links to {match['path']}, which is not in the repository")
        if target not in linked:
            linked.append(target)
        path = os.path.relpath(path_in_book(target), path_in_book(file).parent)
        return f"]({path}{match['anchor'] or ''})"

    return CODE_OR_LINK.sub(rewrite, as_markdown(file))


def write_sources(sources: Path) -> None:
    """Copies the contents and everything that they link to, directly or not."""
    files = [DOCS / "SUMMARY.md"]
    for file in files:  # The list grows during the loop.
        copy = sources / path_in_book(file)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix in IMAGES:
            shutil.copyfile(file, copy)
        else:
            copy.write_text(rewrite_links(file, files), encoding="utf-8")

    # mdBook renders only the pages that its summary lists.
    others = sorted(file for file in files if not is_manual_page(file) and file.suffix not in IMAGES)
    entries = [f"- [{file.relative_to(ROOT)}]({path_in_book(file)})\n" for file in others]
    summary = (sources / "contents.md").read_text(encoding="utf-8") + "- [Contents and linked files](contents.md)\n"
    (sources / "SUMMARY.md").write_text(summary + "".join(f"  {entry}" for entry in entries), encoding="utf-8")
    with (sources / "contents.md").open("a", encoding="utf-8") as contents:
        contents.writelines(["\n# Linked files\n\n", *entries])


class HtmlPage(HTMLParser):
    """The anchors and links of an HTML file."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(file.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.anchors.update(value for name, value in attrs if value and name == "id")
        self.links.update(value for name, value in attrs if value and name in ("href", "src"))


def broken_links(book: Path) -> list[str]:
    """Describes each link that leads to no file or anchor in the book. Links to other sites are not checked."""
    pages = {file: HtmlPage(file) for file in sorted(book.rglob("*.html"))}
    broken = []
    for file, page in pages.items():
        for link in sorted(page.links):
            url = urlsplit(link)
            if url.scheme:
                continue
            target = (file.parent / unquote(url.path)).resolve() if url.path else file
            has_anchor = not url.fragment or (target in pages and unquote(url.fragment) in pages[target].anchors)
            if not (target.is_relative_to(book) and target.is_file() and has_anchor):
                broken.append(f"book: {file.relative_to(book)} has a broken link to {link}")
    return broken


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    book = Path(sys.argv[1]).resolve()
    if book.exists() and any(book.iterdir()) and not (book / "toc.html").exists():
        sys.exit(f"book: {book} is not a book, and mdbook would delete its files; name a new directory")
    with tempfile.TemporaryDirectory() as work:
        shutil.copytree(HERE, work, dirs_exist_ok=True)
        write_sources(Path(work, "src"))
        built = subprocess.run(["mdbook", "build", work, "--dest-dir", book], stderr=subprocess.PIPE, text=True)
    # mdBook only warns of a placeholder such as <name> outside code, which a browser hides.
    if built.returncode or "WARN" in built.stderr:
        sys.exit(built.stderr)
    if broken := broken_links(book):
        sys.exit("\n".join(broken))
    print(f"book: {book / 'index.html'}")


if __name__ == "__main__":
    main()
