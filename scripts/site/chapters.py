#!/usr/bin/env python3
"""Writes the source of the documentation site for mdBook. scripts/site.sh calls it in the root of the repository.

usage: scripts/site/chapters.py DIR REPOSITORY_URL

docs/README.md is the only list of pages. Its headings become the parts of the book, and the files that its lists link
to become the chapters, also those outside docs/. An item such as "- Name: links" becomes a group. A link to any other
file leads to that file under REPOSITORY_URL.
"""
import os
import re
import shutil
import sys
from pathlib import Path

DOCS = Path("docs")
CONTENTS = DOCS / "README.md"
LINK = re.compile(r"\[([^\]]+)\]\(([^)#]+)\)")
GROUP = re.compile(r"- ([^\[:]+): ")
# Code blocks match as a whole, so that nothing in them counts as a link. The groups are a relative path and its anchor.
CODE_OR_TARGET = re.compile(r"^ *```.*?^ *```|\]\((?!\w+:)([^)#\s]+)(#[^)\s]*)?\)", re.MULTILINE | re.DOTALL)
IMAGE_SUFFIXES = {".png", ".svg", ".jpg"}


def resolve(page, link):
    """Returns the file that a link on the page names, relative to the repository."""
    return Path(os.path.normpath(page.parent / link))


def site_path(file):
    """Returns the place of a chapter or an image in the book's source."""
    path = file.relative_to(DOCS) if file.is_relative_to(DOCS) else "repository" / file
    if path.name == "README.md":
        return path.with_name("index.md")
    if path.suffix == ".md" or path.suffix in IMAGE_SUFFIXES:
        return path
    return path.with_name(f"{path.name}.md")


def read_contents():
    """Returns the lines of mdBook's SUMMARY.md, and the files of its chapters."""
    summary = [f"[Overview]({site_path(CONTENTS)})", ""]
    chapters = [CONTENTS]
    for block in re.split(r"\n(?=\S)", CONTENTS.read_text()):
        if block.startswith("## "):
            summary += ["", block.strip().removeprefix("#"), ""]
        elif block.startswith("- "):
            indent = ""
            if group := GROUP.match(block):
                summary.append(f"- [{group[1]}]()")
                indent = "  "
            for title, link in LINK.findall(block):
                chapters.append(resolve(CONTENTS, link))
                summary.append(f"{indent}- [{' '.join(title.split())}]({site_path(chapters[-1])})")
    return summary, chapters


def place(file, book):
    """Returns the path to write the file to, and creates its directory."""
    path = book / site_path(file)
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def convert(page, chapters, book, repository_url):
    """Returns the Markdown of a chapter with the links that it needs on the site, and copies its images."""
    if page.suffix != ".md":
        return f"# {page}\n\n````{page.suffix.removeprefix('.')}\n{page.read_text()}````\n"

    def relink(match):
        link, anchor = match.groups("")
        if not link:
            return match[0]
        file = resolve(page, link)
        if file.suffix in IMAGE_SUFFIXES and file.exists():
            shutil.copy(file, place(file, book))
        elif file not in chapters:
            return f"]({repository_url}/{file}{anchor})"
        return f"]({os.path.relpath(site_path(file), site_path(page).parent)}{anchor})"

    return CODE_OR_TARGET.sub(relink, page.read_text())


def main(directory, repository_url):
    book = Path(directory)
    summary, chapters = read_contents()
    problems = [f"{CONTENTS} does not list {page}; add a link to it" for page in DOCS.rglob("*.md") if page not in chapters]
    problems += [f"{CONTENTS} lists {page}, which is not a file; correct the link" for page in chapters if not page.is_file()]
    if problems:
        sys.exit("\n".join(problems))
    for page in chapters:
        place(page, book).write_text(convert(page, chapters, book, repository_url))
    (book / "SUMMARY.md").write_text("\n".join(summary) + "\n")


main(*sys.argv[1:])
