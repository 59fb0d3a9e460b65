"""A headless Chromium from PATH, for the dashboard tests."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from selenium.webdriver import Chrome
from selenium.webdriver.chrome.options import Options
from selenium.webdriver.chrome.service import Service

CHROMIUM, DRIVER = (shutil.which(name) for name in ("chromium", "chromedriver"))
SKIP_REASON = "chromium and chromedriver aren't on PATH (Debian: apt install chromium chromium-driver)"


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chrome]:
    """Share one browser among a module's tests, because it takes seconds to start."""
    with browser(tmp_path_factory.mktemp("profile")) as driver:
        yield driver


def text(page: Chrome, selector: str) -> str:
    """Return the visible text of the element that matches a CSS selector."""
    return str(page.execute_script("return document.querySelector(arguments[0]).innerText", selector))


def is_drawn(page: Chrome) -> bool:
    """Return whether the charts have been rendered."""
    return bool(page.execute_script("return document.querySelectorAll('#groups .main-svg').length"))


@contextmanager
def browser(profile: Path) -> Iterator[Chrome]:
    """Start a browser with its profile in a new directory, and close it on exit."""
    assert CHROMIUM and DRIVER
    options = Options()
    options.binary_location = CHROMIUM
    options.page_load_strategy = "eager"  # the tests wait for the charts themselves, as far as they need them
    quiet = ("disable-background-networking", "disable-component-update", "disable-sync", "disable-quic")
    for flag in ("headless", "disable-gpu", "no-first-run", *quiet, f"user-data-dir={profile}", "window-size=1280,900"):
        options.add_argument(f"--{flag}")
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")  # the sandbox doesn't start as root
    driver = Chrome(options, Service(DRIVER))
    try:
        yield driver
    finally:
        driver.quit()


def emulate_phone(driver: Chrome) -> None:
    """Emulate a small touch screen with a dark color scheme."""
    size = {"width": 375, "height": 844, "deviceScaleFactor": 2, "mobile": True}
    driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    driver.execute_cdp_cmd("Emulation.setTouchEmulationEnabled", {"enabled": True})
    dark = {"name": "prefers-color-scheme", "value": "dark"}
    driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [dark]})
