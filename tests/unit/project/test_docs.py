"""The manual's reference pages match the source."""

import ast
import re
from pathlib import Path

import pytest
from manual import page_text
from paths import ROOT

from outlast import errors
from outlast.cli import COMMANDS, main
from outlast.core.events import EventLog
from outlast.core.replication.protocol.member_info import PROTOCOL_VERSION
from outlast.utils.processes.signals import STOP_SIGNALS


@pytest.mark.parametrize("name", ["architecture", "protocol", "gradients", "trust-model", "patches", "benchmarks"])
def test_pages_name_existing_files(name: str) -> None:
    paths = re.findall(r"`(?!RUN/|STORE/)([\w/]+(?:\.py|/))[` ]", page_text(name))
    files = [file for top in ("src/outlast", "bench", "tests", "examples") for file in (ROOT / top).rglob("*")]
    known = "\n".join(f"/{file.relative_to(ROOT)}" for file in files)
    assert paths and not [path for path in paths if f"/{path}" not in known]


def test_architecture_names_existing_methods() -> None:
    methods = {
        f"{node.name}.{member.name}"
        for file in (ROOT / "src/outlast").rglob("*.py")
        for node in ast.parse(file.read_text()).body
        if isinstance(node, ast.ClassDef)
        for member in node.body
        if isinstance(member, ast.FunctionDef)
    }
    named = set(re.findall(r"`([A-Z]\w+\.\w+)`", page_text("architecture")))
    assert named and not named - methods


def test_events_example_prints_the_committed_losses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    log = EventLog("runs/mine", "g0.3fa2")
    log.emit("commit", step=1, loss=2.5)
    log.emit("digest", step=1, sha256="")
    log.close()
    exec(page_text("events").split("```python")[1].split("```")[0], {})
    assert capsys.readouterr().out == "{1: 2.5}\n"


def test_api_page_is_expanded_in_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["docs", "api"]) == 0
    text = capsys.readouterr().out
    assert ":::" not in text and "members:" not in text
    assert "checkpoint_every: Steps between checkpoints" in text
    assert "is_leader: bool" in text and "clip(max_norm: float) -> float" in text


def test_the_indexes_list_every_example_and_benchmark() -> None:
    examples = {file.parent.name for file in (ROOT / "examples").glob("*/__init__.py")}
    assert set(re.findall(r"^\| \[`(\w+)`", (ROOT / "examples/README.md").read_text(), re.MULTILINE)) == examples
    files = list(ROOT.glob("bench/*/[!_]*.py"))
    sources = {file.stem: file.read_text() for file in files}
    assert len(sources) == len(files), "`python -m bench` finds a benchmark by its file name"
    listed = set(re.findall(r"`(\w+)\.py`", (ROOT / "bench/README.md").read_text()))
    used = {
        name
        for name in sources
        for user, text in sources.items()
        if user != name and re.search(rf"^\s*from bench\..*\b{name}\b|\b{name}\.py", text, re.MULTILINE)
    }
    assert listed <= sources.keys() <= listed | used


def test_reference_lists_all_commands_exit_codes_and_signals() -> None:
    expected = [f"`outlast {command}`" for command in COMMANDS]
    expected += [f"| {code} |" for name, code in vars(errors).items() if name.startswith("EXIT_")]
    expected += [signal.name for signal in STOP_SIGNALS]
    assert not [text for text in expected if text not in page_text("cli")]
    assert f"| protocol between groups | {PROTOCOL_VERSION} |" in page_text("stability")


def test_troubleshooting_quotes_real_messages() -> None:
    strings = "\n".join(
        node.value
        for file in (ROOT / "src/outlast").rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    cells = re.findall(r"^\| (`.*?`) \|", page_text("troubleshooting"), re.MULTILINE)
    fragments = [part.strip() for cell in cells for quote in cell.split("`")[1::2] for part in quote.split("…")]
    assert len(fragments) > 20
    assert not [fragment for fragment in fragments if fragment not in strings]
