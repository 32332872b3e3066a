"""The example project's admin in a real Chromium, through the replicas of a cluster: `tox run -e browser`.

All nodes are 127.0.0.1, and cookies ignore ports, so that the browser sees one site.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from nodes import Node, cluster
from scenario import PASSWORD, PICTURE, find_primary
from tests.machine import wait_until

if TYPE_CHECKING:
    from selenium.webdriver import Chrome
    from selenium.webdriver.remote.webelement import WebElement

pytestmark = [pytest.mark.cluster, pytest.mark.browser]

# As root Chromium needs the first option. The last ones prevent network access.
OPTIONS = (
    "--no-sandbox",
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
)
SECONDS = 30
ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module", params=[False, True], ids=["gunicorn", "uvicorn"])
def cluster_nodes(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, litefs_binary: Path
) -> Iterator[list[Node]]:
    """The example's three nodes, with a superuser."""
    directory = tmp_path_factory.mktemp("browser")
    programs = directory / "bin"
    programs.mkdir()
    (programs / "litefs").symlink_to(litefs_binary)
    found = cluster(directory, is_async=request.param, show=False)
    with ExitStack() as stack:
        # pytest shows this output if the test fails.
        stack.callback(lambda: sys.stdout.writelines(line for node in found for line in node.output))
        for node in found:
            node.environment |= {
                "PATH": f"{programs}:{os.environ['PATH']}",
                "PYTHONPATH": f"{ROOT}:{ROOT / 'example_project'}",
                "DJANGO_SETTINGS_MODULE": "tests.cluster.browser_settings",
            }
            stack.callback(node.stop)
            node.start()
        for node in found:
            node.wait_until_it_answers()
        superuser = {"USERNAME": "ada", "EMAIL": "ada@example.com", "PASSWORD": PASSWORD}
        environment = {f"DJANGO_SUPERUSER_{key}": value for key, value in superuser.items()}
        find_primary(found).manage("createsuperuser", "--noinput", **environment)
        yield found


@pytest.fixture
def nodes(cluster_nodes: list[Node]) -> list[Node]:
    """The three nodes, the primary first."""
    primary = find_primary(cluster_nodes)
    return [primary, *(node for node in cluster_nodes if node is not primary)]


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Browser]:
    programs = [shutil.which(name) for name in ("chromium", "chromedriver")]
    if None in programs:
        pytest.fail("Chromium or its driver is not installed: apt-get install chromium chromium-driver", pytrace=False)
    from selenium import webdriver

    chromium, driver = programs
    assert chromium is not None
    options = webdriver.ChromeOptions()
    options.binary_location = chromium
    home = tmp_path / "home"
    home.mkdir()
    for option in (*OPTIONS, f"--user-data-dir={home / 'profile'}"):
        options.add_argument(option)
    service = webdriver.ChromeService(driver, env={**os.environ, "HOME": str(home)})
    with webdriver.Chrome(options, service) as chrome:
        chrome.set_page_load_timeout(SECONDS)
        yield Browser(chrome)


class Browser:
    """A user's actions in the browser."""

    def __init__(self, chrome: Chrome) -> None:
        self.chrome = chrome

    def open(self, node: Node, path: str) -> None:
        self.chrome.get(node.url + path)

    def find(self, selector: str) -> WebElement:
        """Return the first element of the current page that matches this CSS selector."""
        return self.chrome.find_element("css selector", selector)

    def texts(self, selector: str) -> list[str]:
        return [element.text for element in self.chrome.find_elements("css selector", selector)]

    def fill(self, **fields: str) -> None:
        for name, value in fields.items():
            field = self.find(f"[name={name}]")
            if field.get_attribute("type") != "file":
                field.clear()
            field.send_keys(value)

    def submit(self, selector: str) -> None:
        """Click and wait for the next page."""
        with self.next_page():
            self.find(selector).click()

    @contextmanager
    def next_page(self) -> Iterator[None]:
        from selenium.webdriver.support.expected_conditions import staleness_of
        from selenium.webdriver.support.wait import WebDriverWait

        page = self.find("html")
        yield
        WebDriverWait(self.chrome, SECONDS).until(staleness_of(page))

    def log_in(self, node: Node) -> None:
        self.open(node, "/admin/")
        self.fill(username="ada", password=PASSWORD)
        self.submit("[type=submit]")

    def press(self, key: str) -> None:
        from selenium.webdriver import ActionChains

        ActionChains(self.chrome).send_keys(key).perform()

    def tab_to(self, selector: str) -> None:
        """Press Tab until this element has the focus."""
        for _ in range(60):
            if self.has_focus(selector):
                return
            self.press(TAB)
        raise AssertionError(f"Tab does not reach {selector}")

    def has_focus(self, selector: str) -> bool:
        return bool(self.chrome.switch_to.active_element == self.find(selector))

    def primary(self) -> str | None:
        """Return the name of the primary that the page of the cluster shows."""
        found = re.search(r"(\w+) is the primary\.", self.find("[role=status]").text)
        return found[1] if found else None

    def count_updates(self) -> int:
        """Return how often the page of the cluster has fetched its state."""
        script = "return performance.getEntriesByType('resource').filter(e => e.name.endsWith('?status')).length"
        return int(self.chrome.execute_script(script))

    def errors(self) -> list[str]:
        """Return the errors on the console since the last call, except for the missing favicon.ico."""
        entries = self.chrome.get_log("browser")  # type: ignore[no-untyped-call]
        return [entry["message"] for entry in entries if "favicon.ico" not in entry["message"]]

    def wait_for_text(self, text: str) -> None:
        """Wait until the page, which is not loaded again, shows this text."""
        wait_until(
            lambda: text in self.find("body").text, text, timeout=SECONDS, context=lambda: self.find("body").text
        )

    def expect_messages(self, node: Node, *texts: str) -> None:
        """Check that the admin's list comes from this node and shows these messages."""
        assert self.chrome.current_url == f"{node.url}{LIST}"
        assert self.texts(".field-__str__") == list(texts)

    def is_picture(self, selector: str) -> bool:
        """True if the browser has loaded the image with PICTURE's size."""
        script = "const i = arguments[0]; i.loading = 'eager'; return i.decode().then(() => i.naturalWidth)"
        return bool(self.chrome.execute_script(script, self.find(selector)) == 1)


LIST = "/admin/board/message/"
CLUSTER = "/admin/litefs_django/node/"
TAB, ENTER = "\ue004", "\ue007"  # WebDriver's codes of the keys


@pytest.mark.exhaustive  # forwarding/test_django.py uses the admin without a browser
def test_the_admin_through_replicas(nodes: list[Node], browser: Browser, tmp_path: Path) -> None:
    primary, replica, other = nodes
    picture, note = tmp_path / "pixel.png", tmp_path / "note.txt"
    picture.write_bytes(PICTURE)
    note.write_text("What a note says.")

    browser.log_in(replica)
    assert browser.chrome.current_url == f"{replica.url}/admin/"
    assert browser.texts("#user-tools strong") == ["ADA"]

    browser.open(replica, f"{LIST}add/")
    browser.find("[name=author] option:nth-child(2)").click()
    browser.fill(text="Added", attachment=str(picture))
    browser.submit("[name=_save]")
    browser.expect_messages(replica, "Added")
    assert browser.texts(".messagelist .success") == ["The message “Added” was added successfully."]
    browser.open(other, LIST)
    browser.expect_messages(other, "Added")
    browser.open(other, "/")
    assert browser.is_picture(".picture img")

    # Write through each node and read on the next one.
    before = "Added"
    for number in range(3):
        here, there = nodes[number % 3], nodes[(number + 1) % 3]
        browser.open(here, LIST)
        browser.expect_messages(here, before)
        browser.submit(".field-__str__ a")
        before = f"Edited {number}"
        browser.fill(text=before, attachment=str(note))
        browser.submit("[name=_save]")
        browser.expect_messages(here, before)
        browser.open(there, LIST)
        browser.expect_messages(there, before)
    browser.open(replica, "/")
    assert browser.texts(".card > a") == ["note.txt"]

    browser.open(other, LIST)
    browser.submit(".field-__str__ a")
    browser.submit(".deletelink")
    browser.submit("#content [type=submit]")
    browser.expect_messages(other)
    browser.open(replica, LIST)
    browser.expect_messages(replica)
    browser.open(primary, LIST)
    browser.expect_messages(primary)


@pytest.mark.exhaustive
def test_cluster_page_without_static_files(nodes: list[Node], browser: Browser) -> None:
    browser.log_in(nodes[0])
    browser.chrome.execute_cdp_cmd("Network.enable", {})
    browser.chrome.execute_cdp_cmd("Network.setBlockedURLs", {"urls": ["*/static/*"]})
    browser.open(nodes[0], CLUSTER)
    text = browser.find("body").text
    assert "manage.py collectstatic" in text
    assert "the last update failed" not in text
    browser.submit("[href='?status']")
    browser.wait_for_text("All nodes are healthy.")


@pytest.mark.ci_variants("gunicorn")
def test_cluster_page(nodes: list[Node], browser: Browser) -> None:
    """Make a node the primary with the keyboard, then watch a failover. No page needs inline scripts or styles."""
    _, replica, other = nodes
    link = f"[href='{CLUSTER}{replica.name}/promote/']"
    browser.log_in(other)
    browser.open(other, CLUSTER)
    browser.wait_for_text("All nodes are healthy.")
    assert "collectstatic" not in browser.find("body").text
    browser.tab_to(link)
    updates = browser.count_updates()
    wait_until(lambda: browser.count_updates() > updates + 1, "the page updates itself")
    assert browser.has_focus(link)
    with browser.next_page():
        browser.press(ENTER)
    browser.tab_to("#content [type=submit]")
    with browser.next_page():
        browser.press(ENTER)
    wait_until(lambda: browser.primary() == replica.name, "the page shows the new primary")
    browser.chrome.set_window_size(390, 800)
    assert browser.chrome.execute_script("return document.documentElement.scrollWidth <= innerWidth")
    assert browser.errors() == []

    replica.kill()
    browser.wait_for_text("no answer")
    wait_until(lambda: browser.primary() not in (None, replica.name), "the page shows the new primary")
    replica.start()
    browser.wait_for_text("All nodes are healthy.")


STORE_SOUND = """
import io, wave
from django.core.files.storage import default_storage
with wave.open(data := io.BytesIO(), "wb") as sound:
    sound.setparams((1, 1, 8000, 0, "NONE", ""))
    sound.writeframes(bytes(16000))
default_storage.save("silence.wav", data)
"""


@pytest.mark.ci_variants("gunicorn")
def test_a_sound_plays_in_its_own_tab(nodes: list[Node], browser: Browser) -> None:
    """The browser makes a page for it, to which the Content-Security-Policy of the file applies."""
    nodes[0].manage("shell", "--command", STORE_SOUND)
    browser.open(nodes[0], "/uploads/silence.wav")
    wait_until(lambda: browser.find("video").get_property("duration") == 2, "the sound is loaded", timeout=SECONDS)
