"""A headless Chromium for the tests of the live page. With SCREENSHOTS=DIRECTORY, they also write their images."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from selenium.webdriver import Chrome, ChromeOptions, ChromeService
from selenium.webdriver.remote.webelement import WebElement

from tests.integration.waiting import wait_until

DRIVER = shutil.which("chromedriver")
NEEDS_CHROMIUM = pytest.mark.skipif(DRIVER is None, reason="needs Chromium: apt-get install chromium-driver")
MARKS = [pytest.mark.slow, pytest.mark.timeout(300), NEEDS_CHROMIUM]
CSS = "css selector"


@contextmanager
def chromium() -> Iterator[Chrome]:
    """A browser that reaches only this machine."""
    options = ChromeOptions()
    for flag in ("headless", "no-sandbox", "no-proxy-server", "disable-dev-shm-usage", "window-size=1180,1100"):
        options.add_argument(f"--{flag}")
    options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
    with Chrome(options, ChromeService(DRIVER)) as chrome:
        yield chrome


def wait_for_text(browser: Chrome, selector: str, text: str) -> None:
    wait_until(lambda: text in browser.find_element(CSS, selector).text, f"{selector} shows {text!r}")


def screenshot(browser: Chrome, selector: str, name: str) -> None:
    if directory := os.environ.get("SCREENSHOTS"):
        image = browser.find_element(CSS, selector).screenshot_as_png
        small = subprocess.run(["pngquant", "--nofs", "128", "-"], input=image, capture_output=True, check=True)
        Path(directory, f"{name}.png").write_bytes(small.stdout)


def click(browser: Chrome, selector: str) -> None:
    wait_for(browser, selector).click()


def wait_for(browser: Chrome, selector: str) -> WebElement:
    wait_until(lambda: bool(browser.find_elements(CSS, selector)), f"the page has {selector}")
    return browser.find_element(CSS, selector)
