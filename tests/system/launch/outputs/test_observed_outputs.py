"""What reaches the store, and what it lists, if real processes write files under the ranks' audit hook."""

import json
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import pytest

from outlast.core.lifecycle.effects import CopyOutputs
from outlast.core.store.client.remote_fs import RemoteFS
from outlast.launch.outputs.disk import scan, traceless_paths
from outlast.launch.outputs.index import OutputIndex
from outlast.launch.outputs.journal import Journal
from outlast.launch.outputs.records import Step
from outlast.launch.outputs.transfer import FileUploader
from outlast.launch.store.outputs import OutputCopier
from tests.unit.launch.outputs.test_outputs import Host

RANK = """
import json, os, subprocess, sys, tempfile, time
from pathlib import Path
from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import OutputLocation, RankPlan
from outlast.launch.rank.unmodified import output_watch
from outlast.launch.outputs import hooks
from outlast.utils.user_program import Program

def await_disk_clock(delay_ns=0):  # which is coarse
    now_ns = time.time_ns() + delay_ns
    while os.stat(launch_context.plan.outputs.run_dir).st_ctime_ns <= now_ns:
        os.utime(launch_context.plan.outputs.run_dir)

def start(rank=0):
    launch_context.has_begun = True
    hooks.note_start(launch_context.config, rank, 0)
    await_disk_clock()

def end_training():
    await_disk_clock(hooks.CLOCK_TICK_NS)
    hooks.on_commit("g0.0", True, 1)
    hooks.on_taking_the_end("g0.0", 1, False)
    await_disk_clock()

def shell(command):
    subprocess.run(command, shell=True, check=True)

def save_model(path):  # as `torch.save` does
    output_watch._note_save(path, "model")
    subprocess.run(["touch", path], check=True)

os.umask(0o022)
launch_context.plan = RankPlan(program=Program("train.py"), outputs=OutputLocation(**json.loads(sys.argv[1])))
output_watch.watch_outputs()
await_disk_clock()
"""


@pytest.fixture
def host(tmp_path: Path) -> Host:
    host = Host(tmp_path / "a", tmp_path / "store")
    host.journal.file.unlink()
    host.journal.note_launch()
    return host


def run(host: Host, code: str) -> None:
    (script := host.cwd.with_name("train.py")).write_text(RANK + textwrap.dedent(code))
    subprocess.run([sys.executable, script, json.dumps(vars(host.journal))], cwd=host.cwd, check=True, timeout=120)


def finish(host: Host, is_finished: bool = True) -> set[str]:
    """Make the last copy of the launch that the fixture has begun, and return the stored names."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Journal, "note_launch", lambda _: None)
        copier = OutputCopier(host.journal, print)
    copier.is_paused = True
    assert not copier.perform(CopyOutputs(is_finished), bool)
    return {name for name in host.remote.files() if not name.startswith("_appended/")}


def listed(host: Host) -> dict[str, list[str]]:
    return OutputIndex.read(host.journal.store).left_out_by_reason(host.remote.files())


def test_the_noted_code_is_the_one_that_ran(host: Host) -> None:
    host.cwd.with_name("export.py").write_text("pass")
    code = """
        start()
        if Path("edits").exists():
            Path(__file__).write_text("edited")
            import export
        else:
            os._exit(0)
    """
    run(host, code)
    first = host.journal.read().sources
    (host.cwd / "edits").touch()
    run(host, code)
    second = host.journal.read().sources
    assert first and second and len(first.hashes) == 1 and first.hashes.items() < second.hashes.items()


def test_renaming_a_directory_removes_only_this_hosts_files_from_the_store(host: Host) -> None:
    for name in ("samples/deep/theirs", "samples/deep/ours"):
        host.remote.write(name, b"")
    run(host, 'start(); os.makedirs("samples/deep"); Path("samples/deep/ours").touch(); os.rename("samples", "kept")')
    assert host.copy(is_finished=True).keys() == {"samples/deep/theirs", "kept/deep/ours"}


def test_private_files_stay_out_after_a_restart(host: Host) -> None:
    code = """
        os.makedirs("out/secrets", 0o700, exist_ok=True)
        Path("out/secrets/token").write_text("x")
        shell("umask 077; echo x > out/key")
        if Path("out/model").exists():
            os._exit(0)
        start()
        save_model("out/model")
        shell("chmod 600 out/model; umask 077; echo x > out/later")
    """
    for _ in range(2):
        run(host, code)
        assert host.copy().keys() == {"out/model"}
    run(host, 'import shutil; start(); shutil.copy("out/model", "best")')
    assert finish(host) == {"out/model", "best"}
    assert {name for names in listed(host).values() for name in names} == {"out/key", "out/later", "out/secrets/token"}


def test_what_the_script_renames_from_tempfile_is_stored_although_it_is_private(host: Host) -> None:
    code = """
        def replace(name, rename=os.replace):
            rename(tempfile.mkstemp(dir=".")[1], name)

        replace("early-key")
        start()
        save_model("model")
        replace("predictions", lambda source, target: Path(source).replace(target))
        replace("cached-token", eval("lambda *paths: os.replace(*paths)", {"__name__": "torch.hub", "os": os}))
        staged = Path(tempfile.mkdtemp(dir="."))
        (staged / "config").touch()
        (staged / "key").touch(0o600)
        staged.rename("final")
    """
    run(host, code)
    assert finish(host) == {"model", "predictions", "final/config"}


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs `Path.copy`")
def test_pathlibs_copy_of_a_model_is_stored_although_it_is_private(host: Host) -> None:
    code = """
        os.makedirs("out")
        start()
        save_model("out/model")
        shell("chmod 600 out/model")  # as safetensors does
        Path("out/model").copy("best", preserve_metadata=True)
        Path("out").copy("tree", preserve_metadata=True)
    """
    run(host, code)
    assert finish(host) == {"out/model", "best", "tree/model"}


def test_a_host_without_the_first_rank_stores_its_files_but_doesnt_finish_the_run(host: Host) -> None:
    copier = OutputCopier(host.journal, print)
    run(host, 'file = open("losses", "w"); start(rank=1); file.write("1"); file.close(); shell("touch a.onnx")')
    assert copier.finish(True, True, bool)[0]
    assert host.remote.files().keys() == {"losses", "a.onnx"}


@pytest.mark.parametrize("out", ["tempfile.mkdtemp()", "'../cache'", "'../cache/deep/out'"])
def test_a_model_in_a_cache_is_stored_with_its_files(
    host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, out: str
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    code = f"""
        os.makedirs(out := {out}, exist_ok=True)
        start()
        Path(out, "config.json").write_text("x")
        save_model(out + "/model")
        end_training()
        os.makedirs("../cache/library")
        Path("../cache/library/download").write_text("x")
    """
    run(host, code)
    assert {Path(name).name for name in finish(host)} == {"model", "config.json"}


def test_a_model_in_shared_memory_is_stored(host: Host) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as out:
        run(host, f'start(); save_model("{out}/model"); open("{out}/config", "w"); open("/dev/null", "w")')
        assert host.copy().keys() == {f"_root{out}/model", f"_root{out}/config"}


def test_atomic_writes_leave_no_trace_of_their_temporary_names(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    code = """
        os.makedirs("out", exist_ok=True)
        start()
        for step in range(20):
            with tempfile.NamedTemporaryFile(dir="out", delete=False) as file:
                os.chmod(file.name, 0o644)
            os.replace(file.name, "out/status")
    """
    uploader = FileUploader(host.journal, print)
    for _ in range(2):
        run(host, code)
        host.journal.note(Step((host.cwd / "out/status").stat().st_ctime_ns, 1))
        uploader.copy(host.remote, is_last=False, is_finished=False)
        monkeypatch.setattr(host.remote, "files", None)  # only the first copy may list the store
    history = host.journal.read()
    host.journal.rewrite([], traceless_paths(history, scan(host.journal, history)))
    assert "out/tmp" not in host.journal.file.read_text() and not OutputIndex.read(host.journal.store).deleted_at
    assert RemoteFS(host.remote.address).files().keys() == {"out/status"}


def test_a_temporary_name_counts_once_it_is_stored_or_written_again(host: Host) -> None:
    code = """
        from outlast.launch.outputs.journal import Journal
        from outlast.launch.outputs.transfer import FileUploader
        from outlast.core.store.client.remote_fs import RemoteFS

        start()
        journal = Journal.of_this_rank()
        with tempfile.NamedTemporaryFile(dir=".", prefix="slow") as file:
            os.chmod(file.name, 0o644)
            FileUploader(journal, print).copy(RemoteFS(journal.store + "/outputs"), is_last=True, is_finished=False)
        with tempfile.NamedTemporaryFile(dir=".", prefix="reused") as file:
            pass
        journal.rewrite([], [file.name])
        open(file.name, "w")
    """
    run(host, code)
    assert [name[:6] for name in host.copy(is_finished=True)] == ["reused"]
