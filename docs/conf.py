"""Sphinx: `tox run -e docs`. The pages are plain Markdown, so the sidebar is derived from the front page."""

import re
import shutil

from sphinx.application import Sphinx

project = "litefs_django"
copyright = "litefs_django contributors"
exclude_patterns = ["_build"]
extensions = ["myst_parser"]
html_theme = "furo"
myst_heading_anchors = 6
root_doc = "README"


def add_sidebar(app: Sphinx, name: str, source: list[str]) -> None:
    """Make a group of each section of the front page, with the pages whose links begin its bullets."""
    if name != root_doc:
        return
    for section in source[0].split("\n## ")[1:]:
        if pages := re.findall(r"^- \[[^]]+\]\((\w[\w/]*)\.md\)", section, re.MULTILINE):
            caption = section.partition("\n")[0]
            source[0] += "\n".join(["", "```{toctree}", ":hidden:", f":caption: {caption}", "", *pages, "```", ""])


def add_index(app: Sphinx, error: Exception | None) -> None:
    """A repository's viewer opens README.md, but a web server opens index.html."""
    if error is None and app.builder.name == "html":
        shutil.copyfile(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def setup(app: Sphinx) -> None:
    app.connect("source-read", add_sidebar)
    app.connect("build-finished", add_index)
