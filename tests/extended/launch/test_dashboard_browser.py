"""Tests of the dashboard in a real browser, on live and finished runs."""

# ruff: noqa: F811 (tests take the imported fixtures as parameters)

import os
import re
import signal
import threading
from pathlib import Path

import pytest
from browser import CHROMIUM, DRIVER, SKIP_REASON, emulate_phone, is_drawn, page, text  # noqa: F401
from cases import in_full
from fake_run import FakeRounds, FakeRun, with_trainer, write_run
from runs import TrainerLaunch, eventually
from selenium.webdriver import ActionChains, Chrome
from selenium.webdriver.common.by import By

from outlast.launch.helpers.dashboard import listen_at
from outlast.tools.dashboard.server import DashboardApp, serve

pytestmark = pytest.mark.skipif(not (CHROMIUM and DRIVER), reason=SKIP_REASON)

MARKUP = "<script>document.title='owned'</script><img src=x onerror=alert(1)>"


@pytest.mark.timing
def test_a_live_run_shows_a_kill_and_the_recovery(page: Chrome, tmp_path: Path) -> None:
    validation = {"validation__enable": "true", "validation__interval": 10, "validation__samples": 2}
    slow = {"training__steps": 100_000, "training__min_unit_ms": 20}
    prompts = {"validation__prompts": MARKUP, "validation__prompt_tokens": 5}
    run = TrainerLaunch(tmp_path / "run", 3, **validation, **slow, **prompts)
    address = eventually(lambda: re.search(r"dashboard: (http://\S+)", run.output()), "the dashboard's address")[1]
    page.get(address)
    eventually(lambda: is_drawn(page), "the charts")
    eventually(lambda: "3 of 3 alive" in text(page, "#now"), "all groups train")
    run.wait_commits(1)
    killed = run.kill(1)
    eventually(lambda: re.search(r"\S+ \(g1\) died", text(page, "#incidents")), "the incident is listed")
    run.wait_back(1, killed)
    eventually(lambda: "3 of 3 alive" in text(page, "#now"), "the group has rejoined")
    eventually(lambda: MARKUP in text(page, "#texts"), "markup in a sample is shown as text")
    assert "owned" not in page.title
    os.kill(run.pid, signal.SIGTERM)
    run.end_in_order(143)
    eventually(lambda: text(page, "#state").startswith("stopped"), "the dashboard shows the end")
    assert "The launcher has exited" in text(page, "#connection")


@pytest.mark.parametrize("is_program", [False, *in_full(True)])
def test_labels_and_the_gradient_norm_depend_on_the_run(page: Chrome, tmp_path: Path, is_program: bool) -> None:
    run = FakeRounds() if is_program else FakeRun()  # semi-synchronous commits have no gradient norm
    run.start(0, 1, 2)
    write_run(tmp_path, with_trainer(run.run(8).end(), "a script" if is_program else "Trainer"))
    listener, token, address = listen_at("127.0.0.1:0")
    server = serve(DashboardApp(tmp_path, token), listener)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    page.get(address)
    eventually(lambda: is_drawn(page) and text(page, "#state").startswith("finished"), "the charts")
    chart = page.find_element(By.ID, "grad_norm")
    if is_program:
        assert not chart.is_displayed()
        assert "steps per second" in text(page, "main") and not re.search("nats|token", text(page, "main"))
    else:
        assert chart.is_displayed() and chart.get_attribute("aria-label") == "gradient norm: latest 1.5, maximum 1.5"
        assert text(page, "#loss-title") == "Loss nats per token"
    server.shutdown()
    listener.close()


def test_suspect_steps_are_shown_as_text(page: Chrome, tmp_path: Path) -> None:
    run = FakeRun()
    run.start(0, 1)
    run.run(4).emit("suspect", 0, machine=MARKUP, steps=[2, 4])
    write_run(tmp_path, run.run(8).end())
    listener, token, address = listen_at("127.0.0.1:0")
    server = serve(DashboardApp(tmp_path, token), listener)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    page.get(address)
    warning = eventually(lambda: text(page, "#suspect"), "the warning")
    assert MARKUP in warning and warning.endswith(f"outlast replay {tmp_path} --verify --steps 2:4")
    server.shutdown()
    listener.close()


def test_a_finished_run_can_be_zoomed_and_compared(page: Chrome, tmp_path: Path) -> None:
    for name in ("first", "second"):
        fake = FakeRun(steps=200)
        fake.start(0, 1)
        fake.run(200)
        write_run(tmp_path / name, fake.end())
    listener, token, address = listen_at("127.0.0.1:0")
    server = serve(DashboardApp(tmp_path / "first", token), listener)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    page.get(address)
    eventually(lambda: is_drawn(page), "the charts")
    assert text(page, "#state").startswith("finished")
    plot = page.find_element(By.CSS_SELECTOR, "#loss .nsewdrag")
    quarter = plot.size["width"] // 4
    ActionChains(page).move_to_element(plot).click_and_hold().move_by_offset(quarter, 0).release().perform()
    eventually(lambda: re.match(r"steps (99|100|101) to (149|150|151)", text(page, "#part")), "the mouse zooms")
    page.find_element(By.ID, "all").click()
    eventually(lambda: not text(page, "#part"), "a button shows all again")
    page.find_element(By.ID, "loss").send_keys("+")
    eventually(lambda: text(page, "#part") == "steps 51 to 150", "a key zooms")
    assert page.execute_script("return [...document.querySelectorAll('.chart')].every(c => c.ariaLabel)")

    emulate_phone(page)
    page.refresh()
    eventually(lambda: is_drawn(page), "the charts")
    assert page.execute_script("return document.documentElement.scrollWidth <= innerWidth"), "no horizontal scrolling"
    assert page.execute_script("return getComputedStyle(document.body).backgroundColor") == "rgb(15, 19, 22)"
    page.find_element(By.CSS_SELECTOR, "summary").click()
    eventually(lambda: page.find_elements(By.CSS_SELECTOR, "#others input"), "the other run")[0].click()
    eventually(lambda: "second" in text(page, "#loss-legend"), "the other run is overlaid")
    server.shutdown()
    listener.close()
