"""The Markdown files work in a repository's viewer, and all references to them are right."""

import re
from collections.abc import Iterator
from functools import cache
from itertools import pairwise
from pathlib import Path
from urllib.parse import unquote, urlsplit

from markdown_it.token import Token

from tests.support.machine import ROOT
from tests.support.markdown import PARSER, code_blocks

DOCS = ROOT / "docs"


def files(pattern: str, *folders: str) -> list[Path]:
    """Do not ask git, because the sdist has these tests, too."""
    found = (path for folder in folders for path in (ROOT / folder).rglob(pattern))
    return sorted(path for path in found if not re.search(r"/(\.|_build/|released/)", str(path.relative_to(ROOT))))


PAGES = files("*.md", "docs")


@cache
def tokens(page: Path) -> list[Token]:
    return [each for token in PARSER.parse(page.read_text()) for each in (token, *(token.children or ()))]


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub gives to the headings."""
    found: set[str] = set()
    for opening, heading in pairwise(tokens(page)):
        if opening.type == "heading_open":
            text = "".join(part.content for part in heading.children or () if part.type in {"text", "code_inline"})
            anchor = slug = re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-")
            number = 0
            while anchor in found:
                number += 1
                anchor = f"{slug}-{number}"
            found.add(anchor)
    return found


def resolves(source: Path, link: str) -> bool:
    path, _, anchor = unquote(link).partition("#")
    target = (source.parent / path).resolve() if path else source
    return not path.startswith("/") and target.exists() and (not anchor or anchor in anchors(target))


def broken_links(page: Path) -> Iterator[str]:
    for token in tokens(page):
        link = str(token.attrs.get("href") or token.attrs.get("src") or "")
        if link and not urlsplit(link).scheme and not resolves(page, link):
            yield link


def test_links_and_images_resolve() -> None:
    pages = [*ROOT.glob("*.md"), *PAGES, *files("*.md", "example_project", "litefs_django", "tests")]
    assert [f"{page}: {link}" for page in pages for link in broken_links(page)] == []


def test_broken_links_are_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# A `b_c()`, d\n# E\n# E\n```\n# F\n```\n"
        "[x](#a-b_c-d) [x](page.md#e-1) [x](https://example.com) [x](#e-2) [x](#f) [x](no.md) ![x](no.png)"
    )
    assert list(broken_links(page)) == ["#e-2", "#f", "no.md", "no.png"]


def test_front_page_lists_each_page_once() -> None:
    listed = re.findall(r"^- \[[^]]+\]\((\w[\w/]*\.md)\)", (DOCS / "README.md").read_text(), re.MULTILINE)
    assert sorted(DOCS / name for name in ["README.md", *listed]) == PAGES


def test_pages_named_in_the_code_exist() -> None:
    sources = [ROOT / "tox.ini", *files("*.py", "litefs_django"), *files("*.md", "litefs_django")]
    pattern = r"(?<![\w/])docs/[\w/-]+\.\w+(?:#[\w-]+)?"
    names = {name for source in sources for name in re.findall(pattern, source.read_text())}
    assert names
    assert [name for name in names if not resolves(ROOT / "README.md", name)] == []


def test_pages_are_plain_markdown() -> None:
    for page in PAGES:
        assert not re.findall(r"(?::\w+:|\{\w+\})`\w", page.read_text()), f"{page} has a role of Sphinx"
        for token in tokens(page):
            assert not token.type.startswith("html"), f"{page} has HTML"
            if token.type in {"fence", "code_block"}:
                assert re.fullmatch(r"[\w+]+", token.info), f"{page} has code without a language"
            if token.type == "image":
                assert token.content, f"{page} has an image without a description"


def test_copies_equal_their_files() -> None:
    """A block is a copy if the paragraph before it begins with a link to a file that is not a page."""
    copies = [
        (page.parent / link[1], block.text)
        for page in PAGES
        for block in code_blocks(page.read_text())
        if (link := re.match(r"\[`[^`]+`\]\(([\w./-]+)(?<!\.md)\)", block.introduction))
    ]
    assert copies
    for file, text in copies:
        assert text == file.read_text(), file
