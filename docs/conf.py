"""Sphinx's configuration for the manual. docs/CONTRIBUTING.md has the command that builds it.

The pages are plain Markdown, which must stay readable in the repository. So the navigation and the API reference are
added here, while a page is read.
"""

from __future__ import annotations

import inspect
import os
import posixpath
import re
import sys
import textwrap
from pathlib import Path
from pkgutil import resolve_name

from sphinx.application import Sphinx

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import quorate
from tests.support import public_api

project = "Quorate"
release = quorate.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc"]
html_theme = "furo"
html_title = f"Quorate {release}"
html_show_copyright = html_show_sphinx = html_copy_source = False
html_show_search_summary = False  # fetching the summaries needs a server
myst_heading_anchors = 4
smartquotes = False
default_role = "code"
toc_object_entries = False
maximum_signature_line_length = 88
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True

REPOSITORY = os.environ.get("QUORATE_REPOSITORY_URL", "")
"""The URL of the repository's root. Without it, a link to a file outside docs/ becomes plain text."""
LINK = re.compile(r"\[((?:[^][]|\[[^][]*\])*)\]\((?!\w+:|#)([^)#\s]+)(#[^)\s]*)?\)")
FENCE = re.compile(r"(?ms)^```(\w*)\n(.*?)^```$")


def toctree(text: str, caption: str = "") -> str:
    """Return a hidden table of contents of the pages in docs/ to which `text` links."""
    pages = dict.fromkeys(path for _, path, _ in LINK.findall(text) if path.endswith(".md") and path[:3] != "../")
    return "\n".join(["", "```{toctree}", ":hidden:", f":caption: {caption}" if caption else "", *pages, "```", ""])


def described(name: str) -> str:
    """Return the directive that shows a public name, and only those members that the API promises."""
    value, members = resolve_name(name), ", ".join(public_api.members_of(name))
    if not inspect.isclass(value):
        return f".. autofunction:: {name}\n"
    is_constructed = name.rpartition(".")[2] in public_api.CONSTRUCTED
    options = [f":members: {members}", ":undoc-members:"] if members else []
    options += [":show-inheritance:"] * issubclass(value, Exception)
    return "\n   ".join([f".. autoclass:: {name}{'' if is_constructed else '()'}", *options]) + "\n"


def with_docstrings(page: str) -> str:
    """Replace the generated list of names under each heading of the API reference by their docstrings."""
    for heading, names in {**public_api.SECTIONS, "Values": public_api.VALUES, "Errors": public_api.ERRORS}.items():
        listing = re.search(rf"(?ms)^## {heading}\n.*?^((?:[|`][^\n]*\n)+)", page)
        directives = "\n".join(map(described, names))
        page = f"{page[: listing.start(1)]}```{{eval-rst}}\n{directives}```\n{page[listing.end(1) :]}"
    return page


def prepare_page(_app: Sphinx, name: str, source: list[str]) -> None:
    def relinked(link: re.Match[str]) -> str:
        path = posixpath.normpath(posixpath.join("docs", posixpath.dirname(name), link[2]))
        if path.startswith("docs/"):
            return link[0]
        return f"[{link[1]}]({REPOSITORY}/{path}{link[3] or ''})" if REPOSITORY else link[1]

    page = source[0]
    if name == "index":
        page += "".join(toctree(each, each.partition("\n")[0]) for each in page.split("\n## ")[1:])
    elif name == "decisions/README":
        page += toctree(page)
    elif name == "reference/python-api":
        page = with_docstrings(page)
    source[0] = LINK.sub(relinked, page)


def convert_docstring(_app: Sphinx, _what: str, _name: str, _value: object, _options: object, lines: list[str]) -> None:
    """Turn the code fences of a docstring into reStructuredText, which autodoc expects."""

    def block(fence: re.Match[str]) -> str:
        return f"\n.. code-block:: {fence[1] or 'text'}\n\n{textwrap.indent(fence[2], '   ')}"

    lines[:] = FENCE.sub(block, "\n".join(lines)).split("\n")


def setup(app: Sphinx) -> None:
    app.connect("source-read", prepare_page)
    app.connect("autodoc-process-docstring", convert_docstring)
