"""The dashboard of a script with its own loops, in Chromium. Most tests write the run's events themselves."""

# ruff: noqa: F811 (tests take the imported fixtures as parameters)

import math
import re
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import fsspec
import pytest
from browser import CHROMIUM, DRIVER, SKIP_REASON, emulate_phone, is_drawn, page, text  # noqa: F401
from cases import in_release
from fake_run import FakeLoop
from own_loops.forks import PRELUDE
from remote_stores import bucket, server  # noqa: F401 (fixtures)
from runs import Process, eventually
from selenium.webdriver import ActionChains, Chrome
from selenium.webdriver.common.by import By

from outlast.core.store.event_sync import upload_events
from outlast.launch.helpers.dashboard import listen_at
from outlast.tools.dashboard.server import DashboardApp, serve
from tests.unit.tools.dashboard.test_dashboard import load_state

pytestmark = pytest.mark.skipif(not (CHROMIUM and DRIVER), reason=SKIP_REASON)

ERROR = "ValueError: no such column in " + "/a/long/path" * 30
SCRIPT = """
import time
model, loader = network(), DataLoader(Noisy(24), 4)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for epoch in range(3):
    for x in loader:
        model(x).square().mean().backward()
        optimizer.step(), optimizer.zero_grad()
    while epoch == 1 and os.path.exists(os.environ["HOLD"]):
        time.sleep(0.05)
"""

Show = Callable[[Path], Callable[[], None]]


@pytest.fixture
def show(page: Chrome) -> Iterator[Show]:
    """Yield a function that opens a run directory's dashboard, and returns a function that ends its server."""

    def show(run_dir: Path) -> Callable[[], None]:
        listener, token, address = listen_at("127.0.0.1:0")
        server = serve(DashboardApp(run_dir, token), listener)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        running = stack.enter_context(ExitStack())
        running.enter_context(listener)
        running.callback(server.shutdown)
        page.get(address)
        eventually(lambda: text(page, "#state") not in ("", "reading"), "the run's state")
        return running.close

    page.get("about:blank")
    page.get_log("browser")
    with ExitStack() as stack:
        yield show
        page.get("about:blank")
    page.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
    page.execute_cdp_cmd("Emulation.setTouchEmulationEnabled", {"enabled": False})


@pytest.fixture
def without_charts(page: Chrome) -> Iterator[None]:
    """Keep the page from loading Plotly, which takes most of a test's time."""
    page.execute_cdp_cmd("Network.enable", {})
    page.execute_cdp_cmd("Network.setBlockedURLs", {"urls": ["*/plotly.js"]})
    yield
    page.execute_cdp_cmd("Network.setBlockedURLs", {"urls": []})


def wait_for(page: Chrome, selector: str, expected: str) -> None:
    eventually(lambda: expected in text(page, selector), f"{expected!r} in {selector}")


def labels(page: Chrome, selector: str) -> list[str]:
    return page.execute_script("return [...document.querySelectorAll(arguments[0])].map(e => e.textContent)", selector)


def box(page: Chrome, selector: str) -> dict[str, float]:
    return page.execute_script("return document.querySelector(arguments[0]).getBoundingClientRect()", selector)


def last_steps(page: Chrome) -> dict[str, int]:
    """Return the last step of each curve of the loss."""
    curves = "(document.getElementById('loss').data ?? []).filter(c => c.name && c.x.length)"
    return dict(page.execute_script(f"return {curves}.map(c => [c.name, c.x.at(-1)])"))


def wait_for_refreshes(page: Chrome) -> None:
    """Wait until the page has rendered another answer of the server."""

    def count() -> Any:
        return page.execute_script("return performance.getEntries().filter(e => e.name.includes('/view')).length")

    before = count()
    eventually(lambda: count() >= before + 2, "the page polls")


def test_a_night_of_training(page: Chrome, show: Show, tmp_path: Path) -> None:
    run = FakeLoop(age_s=110)
    end_server = show(run.write(tmp_path))
    eventually(lambda: is_drawn(page), "the charts")
    assert not labels(page, ".xtick, .ytick") and not page.find_element(By.ID, "progress").is_displayed()

    run.resume().train(2).write(tmp_path)
    eventually(lambda: labels(page, "#loss .xtick") == ["1", "2"], "each step has one label")

    run.train(30, validation_s=12).write(tmp_path)
    wait_for(page, "#step", "step 30 of about 100, epoch 3 of 10")
    assert text(page, "#left") == "about 1 min 10 s left"
    assert page.execute_script("return document.getElementById('progress').position") == 0.3
    assert text(page, "#state") == "training" and "No incidents" in text(page, "#incidents")

    run.kill(0, chaos=False)
    run.t += 20
    run.resume(25, host="second").train(40).write(tmp_path)
    wait_for(page, "#step", "step 40 ")
    assert re.search(r"Lost to failures\n3\d s", text(page, "#now")) and "died" in text(page, "#incidents")
    assert sorted(labels(page, "#groups .ytick")) == ["first", "second"]
    assert box(page, "#groups .main-svg")["height"] == box(page, "#groups")["height"]

    run.train(42, loss=math.nan).write(tmp_path)
    wait_for(page, "#now", "Loss\nNaN")
    assert "NaN or infinite since step 41" in text(page, "#suspect") and "NaN" in text(page, "#incidents")
    assert page.get_log("browser") == []

    end_server()
    wait_for(page, "#state", "disconnected")
    assert "Lost the connection" in text(page, "#connection") and not text(page, "#left")


def test_hovering_shows_the_loss_of_that_step(page: Chrome, show: Show, tmp_path: Path) -> None:
    show(
        FakeLoop(age_s=2000).resume().train(900, loss=1.0).train(1100, loss=2e-5).train(2000, loss=1.0).write(tmp_path)
    )
    eventually(lambda: is_drawn(page), "the charts")
    ActionChains(page).move_to_element(page.find_element(By.CSS_SELECTOR, "#loss .nsewdrag")).perform()
    tooltip = eventually(lambda: " ".join(labels(page, "#loss .hoverlayer text")), "the tooltip")
    assert re.fullmatch(r"(99\d|1,00\d) loss : 2\.00e-05 \(smoothed: \S+\)", tooltip), tooltip
    script = "import('./status_panels.js').then(module => arguments[0]([119.6, 3599.7].map(module.seconds)))"
    assert page.execute_async_script(script) == ["2 min 0 s", "1 h 0 min"]


@pytest.mark.usefixtures("without_charts")
def test_an_exception_wraps_and_stays_selected(page: Chrome, show: Show, tmp_path: Path) -> None:
    run = FakeLoop(age_s=15).resume().train(5)
    run.emit("died", group=0, pid=1, code=1, restart_in=0.0, reason=ERROR)
    show(run.write(tmp_path))
    wait_for(page, "#incidents", "so far")
    page.execute_script("getSelection().selectAllChildren(document.querySelector('#incidents td:nth-child(3)'))")
    run.t += 1
    run.resume().fail(ERROR).write(tmp_path)
    wait_for(page, "#state", "failed")
    assert page.execute_script("return getSelection().toString()").endswith(ERROR)
    assert "so far" not in text(page, "#incidents")

    page.execute_script("getSelection().selectAllChildren(document.getElementById('why'))")
    wait_for_refreshes(page)
    assert page.execute_script("return getSelection().toString()").endswith(ERROR)
    assert box(page, "#incidents td:last-child")["right"] <= box(page, ".incidents")["right"]
    emulate_phone(page)
    assert box(page, "#incidents td:last-child")["right"] <= box(page, ".incidents")["right"] <= 375


def test_a_compared_run_is_followed_and_a_replaced_one_is_forgotten(page: Chrome, show: Show, tmp_path: Path) -> None:
    name = "a-run-with-another-learning-rate-and-a-very-long-name-2027-01-08"
    other = FakeLoop(age_s=60).resume().train(10)
    other.write(tmp_path / name)
    emulate_phone(page)
    show(FakeLoop(age_s=60).resume().train(50).write(tmp_path / "mine"))
    page.find_element(By.CSS_SELECTOR, "summary").click()
    eventually(lambda: page.find_elements(By.CSS_SELECTOR, "#others input"), "the other run")[0].click()
    eventually(lambda: last_steps(page) == {name: 10, "loss": 50}, "the other run is overlaid")
    legend = box(page, "#loss-legend")
    assert name in text(page, "#loss-legend") and legend["bottom"] <= box(page, "#loss")["top"]
    assert page.execute_script("return document.documentElement.scrollWidth") <= 375

    other.train(20).write(tmp_path / name)
    eventually(lambda: last_steps(page) == {name: 20, "loss": 50}, "the other run's new steps")

    shutil.rmtree(tmp_path / "mine")
    FakeLoop(age_s=5, num_started=1).resume().train(5).write(tmp_path / "mine")
    eventually(lambda: last_steps(page) == {name: 20, "loss": 5}, "only the new run's steps")


@pytest.mark.usefixtures("without_charts")
def test_a_run_in_a_bucket_is_watched(page: Chrome, bucket: str, tmp_path: Path) -> None:
    store = f"{bucket}/{tmp_path.name}"
    run = FakeLoop(age_s=30).resume().train(25)
    upload_events(run.write(tmp_path / "host"), store)
    environment = {"OUTLAST_CACHE": str(tmp_path / "cache")}
    watch = Process(tmp_path / "out", "watch", store, "--at", "127.0.0.1:0", env=environment)
    page.get(eventually(lambda: re.search(r"dashboard: (http://\S+)", watch.output()), "the address")[1])
    wait_for(page, "#step", "step 25 of about 100, epoch 3 of 10")

    upload_events(run.train(28).fail(ERROR).write(tmp_path / "host"), store)
    wait_for(page, "#incidents", ERROR)
    wait_for(page, "#why", ERROR)
    assert text(page, "#state").startswith("failed") and "step 28 " in text(page, "#step")

    fsspec.filesystem("s3").rm(store, recursive=True)
    upload_events(FakeLoop(age_s=5, num_started=1).resume().train(5).write(tmp_path / "next"), store)
    wait_for(page, "#step", "step 5 ")
    wait_for(page, "#incidents", "No incidents")


@pytest.mark.parametrize(("ending", "state"), [("", "finished"), *in_release(("raise KeyError('typo')", "failed"))])
@pytest.mark.usefixtures("without_charts")
def test_a_hidden_page_sees_how_its_launch_ends(
    page: Chrome, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str, state: str
) -> None:
    monkeypatch.setattr(Process, "cwd", tmp_path)
    (tmp_path / "train.py").write_text(PRELUDE + SCRIPT + ending)
    (hold := tmp_path / "hold").touch()
    options = ("--run-dir", tmp_path / "run", "--page", "127.0.0.1:0")
    launch = Process(tmp_path / "out", "launch", tmp_path / "train.py", *options, env={"HOLD": str(hold)})
    page.get(eventually(lambda: re.search(r"dashboard: (http://\S+)", launch.output()), "the address")[1])
    wait_for(page, "#step", "step 12 of about 18, epoch 2 of 3")
    quiet = load_state(tmp_path / "run")
    quiet.last_event_at -= 3600
    quiet.check_lock(tmp_path / "run")
    assert quiet.is_locked, "the launcher is seen to run"

    page.execute_script("Object.defineProperty(document, 'hidden', { value: true })")
    hold.unlink()
    assert launch.end() == bool(ending), launch.output()
    wait_for(page, "#state", state)
    assert "The launcher has exited" in text(page, "#connection")
    assert "KeyError: 'typo'" in text(page, "#why") if ending else "step 18 of 18" in text(page, "#step")
