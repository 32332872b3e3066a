"""README.md for PyPI, which cannot resolve relative links and images."""

import re
from urllib.parse import urlsplit

from tests.support.markdown import PARSER

_CODE_OR_LINK = re.compile(r"(`+).+?\1|(?P<image>!?)\[(?P<text>[^][]*)\]\((?P<path>[\w.][^:)\s]*)\)", re.DOTALL)


def for_pypi(readme: str, repository: str, tag: str) -> str:
    """Point them to this tag in a repository on GitHub. Without one, keep only the text of links, and drop images."""

    def replace(found: re.Match[str]) -> str:
        image, text, path = found.group("image", "text", "path")
        if not path:
            return found[0]
        if not repository:
            return "" if image else text
        return f"{image}[{text}]({repository.rstrip('/')}/{'raw' if image else 'blob'}/{tag}/{path})"

    return _CODE_OR_LINK.sub(replace, readme)


def relative_links(page: str) -> list[str]:
    tokens = [each for token in PARSER.parse(page) for each in token.children or ()]
    links = [urlsplit(str(each.attrs.get("href") or each.attrs.get("src") or "")) for each in tokens]
    return [link.path for link in links if link.path and not link.scheme]
