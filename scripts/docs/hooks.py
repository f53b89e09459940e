"""MkDocs hooks that let the same Markdown work in the repository and on the site.

Every file or directory outside docs/ that a page links to becomes a page under repository/.
"""

import os
import re
import subprocess
from pathlib import Path
from urllib.parse import unquote, urlsplit

from mkdocs.structure.files import File, InclusionLevel
from mkdocs.utils import get_relative_url

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
IMAGE_SUFFIXES = {".png", ".svg"}
MERMAID_URI = "assets/mermaid.min.js"

# Code blocks and spans match first, so that the text in them is never rewritten.
CODE = r"^ *(?P<fence>`{3,}).*?^ *(?P=fence)|`[^`\n]*`"
FLAGS = re.MULTILINE | re.DOTALL
CODE_OR_LINK = re.compile(rf"{CODE}|\]\((?P<link>[^\s)]+)\)", FLAGS)
# GitHub nests a list at two spaces, and Python-Markdown at four.
CODE_OR_NESTED_ITEM = re.compile(rf"{CODE}|^ {{2,3}}(?P<marker>-|\d+\.) ", FLAGS)
RUSTDOC_FENCE = re.compile(r"^```rust,.*$", re.MULTILINE)


def is_markdown(path):
    return path.suffix == ".md"


def site_uri(path):
    """Returns the name that MkDocs knows a file or directory of the repository by."""
    if path.is_relative_to(DOCS) and not path.is_dir():
        return path.relative_to(DOCS).as_posix()

    uri = f"repository/{path.relative_to(ROOT).as_posix()}"
    if is_markdown(path) or path.suffix in IMAGE_SUFFIXES:
        return uri
    return f"{uri}.source.md"


def rewrite_links(source):
    """Returns a Markdown file's text with links for the site, and the paths that it links to."""
    targets = []

    def rewrite(match):
        url = urlsplit(match["link"] or "")
        if url.scheme or not url.path:
            return match[0]

        # MkDocs reports the broken link.
        target = (source.parent / unquote(url.path)).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            return match[0]

        targets.append(target)
        link = os.path.relpath(site_uri(target), Path(site_uri(source)).parent)
        has_anchor = url.fragment and is_markdown(target)
        return f"]({link}#{url.fragment})" if has_anchor else f"]({link})"

    return CODE_OR_LINK.sub(rewrite, source.read_text(encoding="utf-8")), targets


def render_source(path):
    """Returns a page, excluded from search, with a file's text or a directory's tracked files."""
    if path.is_dir():
        text = subprocess.check_output(["git", "ls-files"], cwd=path, text=True)
        language = "text"
    else:
        text = path.read_text(encoding="utf-8")
        language = path.suffix.removeprefix(".") or "text"

    fence = "`" * 8
    metadata = "---\nsearch: {exclude: true}\nhide: [toc]\n---"
    return f"{metadata}\n# `{path.relative_to(ROOT)}`\n\n{fence}{language}\n{text}\n{fence}\n"


def on_files(files, config):
    """Rewrites the pages' links, and adds their targets, transitively."""

    def add(uri, content):
        inclusion = InclusionLevel.NOT_IN_NAV
        files.append(File.generated(config, uri, content=content, inclusion=inclusion))

    pending = []
    for page in files.documentation_pages():
        page.content_string, targets = rewrite_links(DOCS / page.src_uri)
        pending += targets

    while pending:
        path = pending.pop()
        if site_uri(path) in files.src_uris:
            continue

        if is_markdown(path):
            content, targets = rewrite_links(path)
            pending += targets
        elif path.suffix in IMAGE_SUFFIXES:
            content = path.read_bytes()
        else:
            content = render_source(path)
        add(site_uri(path), content)

    add(MERMAID_URI, Path(os.environ["MERMAID_JS"]).read_bytes())
    for name in ("site.css", "site.js"):
        add(f"assets/{name}", Path(__file__).with_name(name).read_bytes())
    return files


def on_page_markdown(markdown, **_):
    """Converts the syntax that GitHub accepts and Python-Markdown does not."""

    def indent(match):
        return f"    {match['marker']} " if match["marker"] else match[0]

    return CODE_OR_NESTED_ITEM.sub(indent, RUSTDOC_FENCE.sub("```rust", markdown))


def on_page_content(html, page, **_):
    """Hides diagrams from search, and loads Mermaid (2.7 MB) only on the pages that have one."""
    if 'class="mermaid"' not in html:
        return html

    html = html.replace('class="mermaid"', 'class="mermaid" data-search-exclude')
    return f'{html}\n<script src="{get_relative_url(MERMAID_URI, page.url)}"></script>'
