#!/usr/bin/env python3
"""Builds the documentation site with mdBook. Usage: build.py OUTPUT_DIRECTORY

mdBook renders only one directory, but the pages also link to examples and policies elsewhere in the repository.
This script copies the pages and the files that they link to into a temporary book with the repository's layout.
"""

import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

SITE = Path(__file__).resolve().parent
ROOT = SITE.parent.parent
SUMMARY = ROOT / "docs/SUMMARY.md"
# This page lists the design pages, so SUMMARY.md does not repeat them.
DESIGN = ROOT / "docs/design/README.md"

ENTRY = re.compile(r"( *)- \[(.+?)\]\((.+?)\)")
# Matches code first, so that only a link outside code has a group.
CODE_OR_LINK = re.compile(r"```.*?```|`[^`]*`|\]\(([^)#:]+)(?=[)#])", re.DOTALL)
# mdBook would show the source of a diagram.
DIAGRAM = re.compile(r"```mermaid\n.*?```\n", re.DOTALL)
# Browsers display these types. They would download others, such as YAML, so those get the suffix `.txt`.
DISPLAYED_SUFFIXES = {".json", ".png", ".svg"}


def list_entries(index, indent=""):
    """Yields each line of mdBook's table of contents for an index page, with the line's page, or None for a heading."""
    for line in index.read_text(encoding="utf-8").splitlines():
        if line.startswith("## "):
            yield f"\n{line[1:]}\n", None
        elif entry := ENTRY.match(line):
            page = (index.parent / entry[3]).resolve()
            yield f"{indent}{entry[1]}- [{entry[2]}]({page.relative_to(ROOT)})", page
            if page == DESIGN:
                yield from list_entries(page, entry[1] + "  ")


def write(path, data):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)


def copy_linked(path, book_source):
    """Copies a file or directory of the repository into the book. Returns the path that links must use."""
    copy = book_source / path.relative_to(ROOT)
    if path.is_dir():
        # Only tracked files, because the directory of an example can also hold a cluster's keyring.
        names = subprocess.check_output(["git", "ls-files", "-z"], cwd=path, text=True).split("\0")[:-1]
        title = html.escape(str(path.relative_to(ROOT)))
        lines = [f'<!DOCTYPE html><meta charset="utf-8"><title>{title}</title><h1>{title}</h1><ul>']
        for name in names:
            link = copy_linked(path / name, book_source).relative_to(copy)
            lines.append(f'<li><a href="{html.escape(str(link))}">{html.escape(name)}</a></li>')
        write(copy / "index.html", "\n".join([*lines, "</ul>"]).encode())
        return copy / "index.html"

    if path.suffix not in DISPLAYED_SUFFIXES:
        copy = copy.with_name(copy.name + ".txt")
    write(copy, path.read_bytes())
    return copy


def copy_page(page, pages, book_source):
    """Copies a page into the book, with every file that it links to."""
    copy = book_source / page.relative_to(ROOT)

    def rewrite_link(match):
        if match[1] is None:
            return match[0]
        target = (page.parent / match[1]).resolve()
        if not target.exists():
            sys.exit(f"error: {page.relative_to(ROOT)} links to {match[1]}, which does not exist")
        if target in pages:
            return match[0]
        return "](" + os.path.relpath(copy_linked(target, book_source), copy.parent)

    text = DIAGRAM.sub("", page.read_text(encoding="utf-8"))
    write(copy, CODE_OR_LINK.sub(rewrite_link, text).encode())


def main(output):
    entries = [*list_entries(SUMMARY), ("\n---\n\n[All pages](docs/SUMMARY.md)", SUMMARY)]
    pages = {page for _, page in entries if page}
    unlisted = sorted(str(page.relative_to(ROOT)) for page in SUMMARY.parent.rglob("*.md") if page not in pages)
    if unlisted:
        sys.exit(f"error: docs/SUMMARY.md does not list {', '.join(unlisted)}")

    with tempfile.TemporaryDirectory() as directory:
        book = Path(directory)
        for name in ("book.toml", "site.css"):
            shutil.copy(SITE / name, book)
        write(book / "src/SUMMARY.md", "\n".join(["# Summary", *(line for line, _ in entries)]).encode())
        for page in pages:
            copy_page(page, pages, book / "src")
        return subprocess.run(["mdbook", "build", book, "--dest-dir", output.resolve()]).returncode


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    sys.exit(main(Path(sys.argv[1])))
