"""Reads the sections and code blocks of a Markdown page."""

from typing import NamedTuple

from markdown_it import MarkdownIt

PARSER = MarkdownIt("commonmark").enable("table")


class Block(NamedTuple):
    language: str
    text: str
    introduction: str  # the source of the paragraph before the block, on one line


def code_blocks(page: str) -> list[Block]:
    blocks, introduction = [], ""
    for token in PARSER.parse(page):
        if token.type == "inline":
            introduction = " ".join(token.content.split())
        elif token.type == "fence":
            blocks.append(Block(token.info, token.content, introduction))
            introduction = ""
    return blocks


def code_after(page: str, words: str) -> str:
    """Return the code after the paragraph that ends with these words."""
    found = [block.text for block in code_blocks(page) if block.introduction.endswith(words)]
    assert len(found) == 1, f"{len(found)} blocks follow {words!r}"
    return found[0]


def section(page: str, heading: str) -> str:
    """Return the source below this heading, including subsections."""
    tokens = PARSER.parse(page)
    headings = [
        (tokens[index + 1].content.strip("`"), token.tag, token.map[0])
        for index, token in enumerate(tokens)
        if token.type == "heading_open" and token.map
    ]
    found = [(tag, line) for text, tag, line in headings if text == heading]
    assert len(found) == 1, f"{len(found)} headings are {heading!r}"
    level, start = found[0]
    end = next((line for _, tag, line in headings if line > start and tag <= level), None)
    return "".join(page.splitlines(keepends=True)[start + 1 : end])
