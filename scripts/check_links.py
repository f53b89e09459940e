#!/usr/bin/env python3
"""Checks that local links in tracked Markdown files point to existing files and anchors."""

import collections
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parent.parent
CODE_BLOCK = re.compile(r"^ *(`{3,}|~{3,}).*?^ *\1", re.MULTILINE | re.DOTALL)
# Inline links, reference definitions and HTML attributes.
LINK = re.compile(r'(?:\]\(<?|^\[[^^\]]+\]: +|\b(?:href|src)=")([^\s)">]+)')


def read_prose(path):
    """Returns the text with fenced code blocks blanked, preserving line numbers."""
    return CODE_BLOCK.sub(lambda block: "\n" * block[0].count("\n"), path.read_text(encoding="utf-8"))


def anchors(path):
    """Yields the explicit anchors and the heading slugs that GitHub generates."""
    text = read_prose(path)
    yield from re.findall(r'<\w+ (?:id|name)="([^"]+)"', text)
    counts = collections.Counter()
    for heading in re.findall(r"^#+ +(.*)", text, re.MULTILINE):
        slug = re.sub(r"\]\([^)]*\)|[^\w -]", "", heading.strip().lower()).replace(" ", "-")
        yield f"{slug}-{counts[slug]}" if counts[slug] else slug
        counts[slug] += 1


def is_valid(source, link):
    url = urlsplit(link)
    if url.scheme or url.netloc:
        return True
    base = ROOT if url.path.startswith("/") else source.parent
    target = base / unquote(url.path).lstrip("/") if url.path else source
    return target.exists() and (not url.fragment or target.suffix != ".md" or unquote(url.fragment) in anchors(target))


def main():
    errors = []
    for name in subprocess.check_output(["git", "ls-files", "*.md"], cwd=ROOT, text=True).splitlines():
        for number, line in enumerate(read_prose(ROOT / name).split("\n"), 1):
            links = LINK.findall(re.sub(r"`[^`]*`", "", line))
            errors += [f"{name}:{number}: broken link: {link}" for link in links if not is_valid(ROOT / name, link)]
    return "\n".join(errors) or None


if __name__ == "__main__":
    sys.exit(main())
