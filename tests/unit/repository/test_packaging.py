"""The instructions for pip, and the description for PyPI."""

import re
from configparser import ConfigParser

import pytest

from litefs_django.system.extras import REQUIREMENTS
from tests.support.machine import ROOT
from tests.support.markdown import section
from tests.system.package.description import for_pypi, relative_links
from tests.unit.repository.test_markdown import files

# Our name with extras, with a version or in a command, but without "@ URL".
FROM_AN_INDEX = re.compile(
    r"litefs[-_]django(?:\[[^]]*\](?!\s+@)|[=~>]=)"
    r"|(?:pip(?:env|3)? install|(?:uv|poetry) add)\s[^\n#`]*?(?<![\w/])litefs[-_]django(?![\w/[-]|\s+@)"
)


def test_nothing_leads_pip_to_an_index() -> None:
    """Another project uses our name."""
    paths = [*ROOT.glob("*.md")]
    for pattern in ("*.md", "*.py", "*.html", "*.txt", "*-tpl", "Dockerfile"):
        paths += files(pattern, "docs", "example_project", "litefs_django")
    assert [f"{path}: {found}" for path in paths for found in FROM_AN_INDEX.findall(path.read_text())] == []


@pytest.mark.parametrize("text", ["litefs-django[{extra}]", "pip install -U litefs-django", "uv add litefs_django"])
def test_a_name_without_a_url_is_found(text: str) -> None:
    assert FROM_AN_INDEX.search(text)
    assert not FROM_AN_INDEX.search(f"{text} @ git+URL")


def test_messages_and_manual_have_the_declared_extras() -> None:
    config = ConfigParser()
    config.read(ROOT / "setup.cfg")
    extras = config["options.extras_require"]
    required = set(config["options"]["install_requires"].split())
    assert set(REQUIREMENTS.values()) - required == set(" ".join(extras.values()).split())
    table = section((ROOT / "docs/howto/install.md").read_text(), "Extras")
    assert set(re.findall(r"^\| `([\w-]+)`", table, re.MULTILINE)) == set(extras)


def test_links_for_pypi() -> None:
    kept = "`a[0](b)` [c](https://example.com) [d](#d) "
    page = f"{kept}[`e`\nf](docs/e.md#f) ![g](g.png)"
    assert relative_links(page) == ["docs/e.md", "g.png"]
    assert for_pypi(page, "", "v1") == f"{kept}`e`\nf "
    assert for_pypi(page, "URL", "v1") == f"{kept}[`e`\nf](URL/blob/v1/docs/e.md#f) ![g](URL/raw/v1/g.png)"
    assert relative_links(for_pypi((ROOT / "README.md").read_text(), "", "v1")) == []
