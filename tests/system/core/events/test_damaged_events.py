"""A run's name reaches the chart library as text."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from fake_run import plain_run

from outlast.tools.dashboard.chart_data import StepRange, build_charts
from outlast.tools.dashboard.run_model import RunState
from outlast.tools.dashboard.server import STATIC
from outlast.tools.dashboard.status import run_status
from tests.unit.core.events.test_damaged_events import encode


@pytest.mark.skipif(not shutil.which("node"), reason="needs Node.js")
def test_a_run_name_reaches_the_chart_library_as_text(tmp_path: Path) -> None:
    state = RunState()
    state.add_lines("g0.life1", [encode(event) for event in plain_run()])
    view = build_charts(state, StepRange(), 130.0) | {"now": run_status(state, 130.0), "incidents": []}
    shutil.copytree(STATIC, tmp_path, dirs_exist_ok=True)
    (tmp_path / "package.json").write_text('{"type": "module"}')
    (tmp_path / "main.js").write_text(f"const view = {json.dumps(view)};\n{PRINT_TRACE_NAMES}")
    names = subprocess.run(["node", "main.js"], cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert names.count("&lt;b&gt;other&amp;lt;") == 5 and "<" not in names


PRINT_TRACE_NAMES = """
const element = () => ({ style: {}, setAttribute() {}, prepend() {}, replaceChildren() {} });
Object.assign(globalThis, {
  matchMedia: () => ({ matches: false }), getComputedStyle: () => ({ getPropertyValue: () => "#000000" }),
  document: { documentElement: {}, getElementById: element, createElement: element },
  Plotly: { react: (node, traces) => traces.forEach((trace) => console.log(trace.name)) },
});
(await import("./figures.js")).curves(view, [{ name: "<b>other&lt;", color: "#ff0000", view }]);
"""
