"""The example project's admin in a real Chromium, through the replicas of a cluster.

All nodes are 127.0.0.1, and cookies ignore ports, so that the browser sees one site.
"""

import os
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from selenium.common import WebDriverException
from selenium.webdriver import ActionChains, Chrome, ChromeOptions, ChromeService
from selenium.webdriver.remote.webelement import WebElement
from selenium.webdriver.support.expected_conditions import staleness_of
from selenium.webdriver.support.wait import WebDriverWait

from scenario import PICTURE
from tests.support.cluster import Cluster
from tests.support.machine import ROOT, wait_until
from tests.support.node import Node
from tests.support.project.prepare import PASSWORD, USERNAME
from tests.support.requirements import require_program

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

# A run has either the tests with gunicorn or those with uvicorn, so it needs only one cluster.
with_gunicorn = pytest.mark.parametrize("example", ["gunicorn"], indirect=True)
with_uvicorn = pytest.mark.parametrize("example", ["uvicorn"], indirect=True)


@pytest.fixture(scope="module")
def example(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes with the example's settings, and a superuser."""
    # Chromium needs much CPU time. A longer lease keeps a slow machine from changing the primary.
    cluster = Cluster(tmp_path_factory.mktemp("browser"), server=request.param, LEASE_TTL=10)
    for node in cluster.nodes:
        node.environment |= {
            "DEBUG": "1",  # the example requires no other variables then
            "DJANGO_SETTINGS_MODULE": "tests.system.programs.browser_settings",
            "PYTHONPATH": f"{ROOT}:{ROOT / 'example_project'}",
        }
    with cluster:
        cluster.primary.succeed("migrate")
        cluster.wait_equal()
        yield cluster


@pytest.fixture
def nodes(example: Cluster) -> Iterator[list[Node]]:
    """The three nodes, the primary first."""
    example.start()
    yield [example.primary, *example.replicas]
    sys.stdout.write(example.output())


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[Browser]:
    require_program("chromium")
    require_program("chromedriver")
    options = ChromeOptions()
    options.binary_location = str(shutil.which("chromium"))
    home = tmp_path / "home"
    home.mkdir()
    for option in (*OPTIONS, f"--user-data-dir={home / 'profile'}"):
        options.add_argument(option)
    service = ChromeService(shutil.which("chromedriver"), env={**os.environ, "HOME": str(home)})
    with Chrome(options, service) as chrome:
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
        page = self.find("html")
        yield
        # While Chromium replaces the document, it can answer with an unknown error.
        WebDriverWait(self.chrome, SECONDS, ignored_exceptions=[WebDriverException]).until(staleness_of(page))

    def log_in(self, node: Node) -> None:
        self.open(node, "/admin/")
        self.fill(username=USERNAME, password=PASSWORD)
        self.submit("[type=submit]")

    def press(self, key: str) -> None:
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
        entries = self.chrome.get_log("browser")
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
FITS_WITH_LONG_NAMES = """
const texts = document.createTreeWalker(document.getElementById("litefs-cluster"), NodeFilter.SHOW_TEXT);
while (texts.nextNode()) {
    texts.currentNode.data = texts.currentNode.data.replace(/node\\d/g, "n".repeat(63));
}
return [...document.querySelectorAll("html, .results")].every(each => each.scrollWidth <= each.clientWidth);
"""
TAB, ENTER = "\ue004", "\ue007"  # WebDriver's codes of the keys


@pytest.mark.exhaustive  # forwarding/test_django.py uses the admin without a browser
@with_uvicorn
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


@with_gunicorn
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
    browser.chrome.set_window_size(1280, 800)
    assert browser.chrome.execute_script(FITS_WITH_LONG_NAMES)
    browser.chrome.set_window_size(390, 800)
    assert browser.chrome.execute_script("return document.documentElement.scrollWidth <= innerWidth")
    assert browser.errors() == []

    # The server does not answer, as during a failover. No request fails, so only the age can end the green state.
    browser.wait_for_text("All nodes are healthy.")
    with other.paused("application"):
        browser.wait_for_text("This page is out of date")
        text = browser.find("body").text
        assert browser.find("[alt=Yes]").value_of_css_property("filter") == "grayscale(1)"
    assert "All nodes are healthy." not in text
    assert re.search(r"Checked at [\d:]+, [6-9] s ago\.", text)
    browser.wait_for_text("All nodes are healthy.")

    replica.kill("all")
    browser.wait_for_text("no answer")
    wait_until(lambda: browser.primary() not in (None, replica.name), "the page shows the new primary")
    replica.start()
    browser.wait_for_text("All nodes are healthy.")

    # Without static files, the page says what to do, and links to the state.
    browser.chrome.execute_cdp_cmd("Network.enable", {})
    browser.chrome.execute_cdp_cmd("Network.setBlockedURLs", {"urls": ["*/static/*"]})
    browser.open(other, CLUSTER)
    text = browser.find("body").text
    assert "manage.py collectstatic" in text
    assert "out of date" not in text
    browser.submit("[href='?status']")
    browser.wait_for_text("All nodes are healthy.")


STORE_SOUND = """
import io, wave
from django.core.files.storage import default_storage
with wave.open(data := io.BytesIO(), "wb") as sound:
    sound.setparams((1, 1, 8000, 0, "NONE", ""))
    sound.writeframes(bytes(16000))
default_storage.save("silence.wav", data)
"""


@pytest.mark.exhaustive
@with_uvicorn
def test_a_sound_plays_in_its_own_tab(nodes: list[Node], browser: Browser) -> None:
    """The browser makes a page for it, to which the Content-Security-Policy of the file applies."""
    nodes[0].succeed("shell", "--command", STORE_SOUND)
    browser.open(nodes[0], "/uploads/silence.wav")
    wait_until(lambda: browser.find("video").get_property("duration") == 2, "the sound is loaded", timeout=SECONDS)


STORE_LOGO = """
import io
from django.core.files.storage import default_storage
default_storage.save("logo.svg", io.BytesIO(b'''<svg xmlns="http://www.w3.org/2000/svg" width="8" height="8">
    <style>rect { fill: lime }</style><rect width="8" height="8"/><script>localStorage.hasRun = "yes"</script>
</svg>'''))
"""
FIRST_PIXEL = """
const image = new Image();
image.src = "/uploads/logo.svg";
return image.decode().then(() => {
    const context = document.createElement("canvas").getContext("2d");
    context.drawImage(image, 0, 0);
    return [...context.getImageData(0, 0, 1, 1).data];
});
"""


@with_gunicorn
def test_an_svg_shows_but_runs_no_script(nodes: list[Node], browser: Browser, tmp_path: Path) -> None:
    nodes[0].succeed("shell", "--command", STORE_LOGO)
    browser.open(nodes[0], "/admin/login/")
    assert browser.chrome.execute_script(FIRST_PIXEL) == [0, 255, 0, 255]
    browser.chrome.execute_cdp_cmd("Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(tmp_path)})
    browser.open(nodes[0], "/uploads/logo.svg")
    assert browser.chrome.execute_script("return localStorage.hasRun") is None
    wait_until((tmp_path / "logo.svg").exists, "the file is downloaded", timeout=SECONDS)


STORE_PDFS = """
import io
from django.core.files.storage import default_storage
default_storage.save("green.pdf", io.BytesIO(b'''%PDF-1.4
1 0 obj <</Type /Catalog /Pages 2 0 R /OpenAction <</S /JavaScript /JS (localStorage.hasRun = "yes")>> >> endobj
2 0 obj <</Type /Pages /Kids [3 0 R] /Count 1>> endobj
3 0 obj <</Type /Page /Parent 2 0 R /MediaBox [0 0 900 900] /Contents 4 0 R>> endobj
4 0 obj <</Length 26>> stream
0 1 0 rg 0 0 900 900 re f
endstream endobj
trailer <</Root 1 0 R>>
%%EOF'''))
default_storage.save("page.pdf", io.BytesIO(b'<!DOCTYPE html><script>localStorage.hasRun = "yes"</script>'))
"""
CENTRE_OF_PNG = """
const bytes = Uint8Array.from(atob(arguments[0]), letter => letter.charCodeAt(0));
return createImageBitmap(new Blob([bytes])).then(image => {
    const context = new OffscreenCanvas(image.width, image.height).getContext("2d");
    context.drawImage(image, 0, 0);
    return [...context.getImageData(image.width / 2, image.height / 2, 1, 1).data];
});
"""


@pytest.mark.exhaustive
@with_uvicorn
def test_a_pdf_shows_but_runs_no_script_on_the_site(nodes: list[Node], browser: Browser) -> None:
    def is_green() -> bool:
        screenshot = browser.chrome.get_screenshot_as_base64()
        return bool(browser.chrome.execute_script(CENTRE_OF_PNG, screenshot) == [0, 255, 0, 255])

    nodes[0].succeed("shell", "--command", STORE_PDFS)
    browser.open(nodes[1], "/uploads/page.pdf")
    browser.open(nodes[1], "/uploads/green.pdf")
    wait_until(is_green, "the PDF is shown", timeout=SECONDS)
    browser.open(nodes[1], "/admin/login/")
    assert browser.chrome.execute_script("return localStorage.hasRun") is None
    browser.chrome.execute_script("document.body.innerHTML = '<iframe src=/uploads/green.pdf width=700 height=700>'")
    wait_until(is_green, "the PDF is shown in a frame", timeout=SECONDS)
