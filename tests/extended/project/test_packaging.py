"""Pins resolve, and fresh installations train. These tests use the package index and download several gigabytes."""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cases import in_full
from manual import page_text
from packaging.requirements import Requirement
from paths import ROOT
from pins import PINS, parse_pins
from runs import Shell, reference, same_bits, settings

from outlast.audit import audit, compare
from outlast.core.events import read_events
from tests.unit.project.test_packaging import BASE, EXTRAS, lower_bound

PYTHONS = ("3.13", "3.14", "3.15")


def run(*args: str | Path, cwd: Path) -> str:
    """Run a command without access to the checkout's sources, require success, and return its output."""
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    result = subprocess.run(args, cwd=cwd, env=env, capture_output=True, text=True, errors="replace", timeout=3000)
    assert result.returncode == 0, f"{args}\n{result.stdout[-4000:]}{result.stderr[-4000:]}"
    return result.stdout


def test_pins_resolve_with_the_default_torch_wheel_and_all_are_needed() -> None:
    """The CPU wheel hides conflicts, because it requires a subset of what the default wheel requires."""
    uv = pytest.importorskip("uv").find_uv_bin()  # unlike pip, it evaluates markers for the target
    needed: set[str] = set()
    for python in PYTHONS:
        for machine in ("x86_64", "aarch64"):
            flags = f"--python-version {python} --python-platform {machine}-manylinux_2_28 --only-binary :all:"
            args = f"pip compile pyproject.toml --extra dev -c constraints.txt {flags}".split()
            resolved = parse_pins(run(uv, *args, cwd=ROOT))
            assert resolved["torch"] == PINS["torch"] and "triton" in resolved, "expected the default wheel"
            needed |= resolved.keys()
    assert not PINS.keys() - needed
    # CUDA libraries stay unpinned, so that torch builds for other CUDA versions resolve too.
    assert not [name for name in needed - PINS.keys() if not name.startswith(("nvidia-", "cuda-", "setuptools"))]


@pytest.mark.parametrize(
    ("framework", "extra"),
    [
        ("llamafactory", "[hf]"),
        *in_full(
            ("axolotl", "[trl]"),
            ("ms-swift", "[hf]"),
            ("unsloth", "[trl]"),
            ("lerobot", ""),
            ("ultralytics", ""),
            ("litgpt", "[lightning]"),
        ),
    ],
)
def test_outlast_keeps_the_versions_that_a_frameworks_current_release_chose(
    framework: str, extra: str, tmp_path: Path
) -> None:
    uv = pytest.importorskip("uv").find_uv_bin()

    def resolve(*requirements: str) -> dict[str, str]:
        """Return the resolved versions. Like pip with installed packages, uv prefers those in its output file."""
        (tmp_path / "in.txt").write_text("\n".join((framework, *requirements)))
        flags = f"--python-version {PYTHONS[0]} --python-platform x86_64-manylinux_2_28"
        return parse_pins(run(uv, *f"pip compile in.txt -o out.txt {flags}".split(), cwd=tmp_path))

    chosen = resolve().items()
    assert chosen <= resolve(f"{ROOT}{extra}").items()


def test_groups_survive_a_kill_without_torchft(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['torchft'] = None")
    args = ["outlast", "launch", "--groups=2", "--chaos=kill g1 at step 5", "--run-dir=run", *settings()]
    shell = Shell(tmp_path / "out", shlex.join(args), tmp_path, {"PYTHONPATH": str(tmp_path)}, anew=True)
    assert shell.end() == 0, shell.output()
    assert "killed by SIGKILL" in shell.output()
    same_bits(tmp_path / "run", reference())


@pytest.fixture
def venv(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Yield the `bin` directory of a new virtual environment, and remove its gigabytes afterwards.

    An indirect parameter chooses another Python than this one.
    """
    uv = pytest.importorskip("uv").find_uv_bin()
    run(
        uv,
        "venv",
        "--seed",
        "--no-project",
        "--python",
        getattr(request, "param", sys.executable),
        "venv",
        cwd=tmp_path,
    )
    yield tmp_path / "venv/bin"
    shutil.rmtree(tmp_path / "venv")


def build_wheel(pip: Path, directory: Path) -> Path:
    """Build the wheel from a copy of the checkout, where no earlier build can add stale files, and remove the copy."""
    source = directory / "source"
    ignored = shutil.ignore_patterns(".*", "runs", "build", "*.egg-info", "__pycache__")
    shutil.copytree(ROOT, source, symlinks=True, ignore=ignored)
    run(pip, "wheel", "--no-deps", "--wheel-dir", directory, source, cwd=directory)
    shutil.rmtree(source)
    return next(directory.glob("outlast-*.whl"))


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("versions", "venv"),
    [
        pytest.param("unconstrained", sys.executable, id="unconstrained"),
        *in_full(("lower-bounds", PYTHONS[0])),  # old releases have no wheels for a newer Python
    ],
    indirect=["venv"],
)
def test_the_wheel_prepares_survives_a_kill_and_exports(versions: str, venv: Path, tmp_path: Path) -> None:
    pins = []
    if versions == "lower-bounds":
        requirements = [*BASE, *map(Requirement, EXTRAS["trainer"] + EXTRAS["plot"])]
        pins = [f"{r.name}=={lower_bound(r)}" for r in requirements if r.name != "absl-py"]  # grain chooses that
        pins = [pin for pin in pins if not pin.startswith("protobuf")]  # grain needs a newer one
    wheel = build_wheel(venv / "pip", tmp_path)
    run(venv / "pip", "install", "--quiet", "--no-compile", f"{wheel}[trainer,plot]", *pins, cwd=tmp_path)

    def outlast(*args: str) -> str:
        return run(venv / "outlast", *args, cwd=tmp_path)

    shutil.copy(ROOT / "README.md", tmp_path / "text.txt")
    outlast("prepare", "--vocab-size", "400", "--out", "corpus", "text.txt")
    flags = settings(data__path="corpus", metrics__enable_tensorboard="true")
    chaos = ("--fault_tolerance.min_replica_size=2", "--chaos=kill g1 at step 5")  # the run cannot end without a heal
    outlast("launch", "--groups=2", "--run-dir=killed", *chaos, *flags)
    outlast("train", "--job.run_dir=plain", *flags)
    killed, plain = (audit(read_events(tmp_path / name)) for name in ("killed", "plain"))
    assert killed.finished and not killed.broken and "kill" in [incident.kind for incident in killed.incidents]
    assert compare(killed, plain).same and killed.final_digest == plain.final_digest
    outlast("export", "killed", "--to", "exported")
    assert {"model.safetensors", "config.json", "tokenizer.json"} <= set(os.listdir(tmp_path / "exported"))
    outlast("sample", "killed", "--prompt", "The")
    outlast("plot", "killed")
    assert outlast("docs", "launch") == page_text("launch")
    assert outlast("docs", "changelog") == (ROOT / "CHANGELOG.md").read_text()


@pytest.mark.timeout(3600)
@pytest.mark.only_in_full
@pytest.mark.parametrize("version", ["0.3", "0.4"])
def test_the_wheel_runs_the_example_of_the_torchtitan_page(
    version: str, venv: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    block = page_text("torchtitan").split("```")[1].replace("\\\n", "")
    install, *commands = (shlex.split(line, comments=True) for line in block.splitlines()[1:])
    wheel = f"{build_wheel(venv / 'pip', tmp_path)}{install.pop().removeprefix('.')}"
    uv = pytest.importorskip("uv").find_uv_bin()  # it links the gigabytes from its cache
    run(uv, *install, "--python", venv / "python", wheel, f"torchtitan=={version}.*", cwd=tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    for program, *args in commands:
        run(venv / program, *args, cwd=tmp_path)
    report = audit(events := read_events(tmp_path / commands[-1][-1]))
    assert report.finished and not report.broken and "kill" in [incident.kind for incident in report.incidents]
    assert any(event["kind"] == "heal" for event in events)
