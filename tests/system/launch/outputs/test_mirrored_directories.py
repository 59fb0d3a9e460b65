"""What other programs write in a script's directories reaches the store, and nothing foreign or private does."""

# ruff: noqa: F811

import json
import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from outlast.launch.outputs import discovery
from outlast.launch.outputs.journal import MAX_PREPARED, Journal
from outlast.launch.outputs.selection import Reason
from tests.system.launch.outputs.test_observed_outputs import finish, host, listed, run  # noqa: F401
from tests.unit.launch.outputs.test_outputs import Host


def test_a_created_directory_is_stored_with_its_subdirectories(host: Host) -> None:
    code = """
        os.makedirs("out")
        shell("mkdir out/tokenizer; echo x > out/tokenizer/vocab; echo x > data.zip")
        await_disk_clock()
        start()
        save_model("out/model")
        shell("mkdir -p out/a/b out/.git; echo x | tee out/a/b/video out/.env out/.git/config")
        shell("mkdir out/downloads; touch out/downloads/CACHEDIR.TAG out/downloads/blob")
        Path("out/downloads/other").touch()
    """
    run(host, code)
    assert host.copy().keys() == {"out/model", "out/a/b/video"}
    assert finish(host) == {"out/model", "out/a/b/video", "out/tokenizer/vocab"}
    assert listed(host) == {Reason.CACHE: ["out/downloads"]}


@pytest.mark.parametrize("directory", [".", "../volume"])
def test_an_existing_directory_gives_only_what_is_new(host: Host, directory: str) -> None:
    (host.cwd / directory / "data").mkdir(parents=True)
    for name in ("unchanged", "edited", "made-executable", "data/rows"):
        (host.cwd / directory / name).touch()
    code = f"""
        os.chdir("{directory}")
        start()
        save_model("model")
        shell("echo x > edited; chmod +x made-executable; mkdir during; touch during/file")
        end_training()
        shell("mkdir -p gguf/q4; touch gguf/q4/model data/index; tar cf model.tar model; mv during moved")
    """
    run(host, code)
    prefix = "" if directory == "." else f"_root{host.cwd.parent}/volume/"
    assert finish(host) == {prefix + name for name in ("model", "edited", "gguf/q4/model", "model.tar", "moved/file")}
    assert listed(host) == {Reason.UNOBSERVED: [f"{prefix}data", f"{prefix}made-executable"]}


def test_an_archive_beside_a_created_directory_is_stored(host: Host) -> None:
    code = """
        os.chdir("../volume")
        os.mkdir("out")
        start()
        save_model("out/model")
        end_training()
        shell("tar cf out.tar out; rm -r out; mkdir other-job; touch other-job/model")
    """
    (volume := host.cwd.with_name("volume")).mkdir()
    run(host, code)
    assert finish(host) == {f"_root{volume}/out.tar"}
    assert listed(host) == {Reason.UNOBSERVED: [f"_root{volume}/other-job"]}


def test_a_shared_directory_gives_only_what_the_script_may_have_written(host: Host) -> None:
    code = """
        import ctypes, threading

        def write_unobserved(name, num_bytes=1):
            await_disk_clock()
            os.waitpid(os.posix_spawnp("truncate", ["truncate", "-s", str(num_bytes), name], os.environ), 0)
            await_disk_clock(hooks.CLOCK_TICK_NS)

        def end_step(step):
            hooks.on_commit("g0.0", True, step)
            await_disk_clock(hooks.CLOCK_TICK_NS)

        shell("head -c 100000 /dev/zero > dataset")
        await_disk_clock()
        start()
        shell("touch waited")
        write_unobserved("key-after-child")
        os.system("touch system")
        background = subprocess.Popen("read line; touch background", shell=True, stdin=subprocess.PIPE)
        end_step(1)
        background.stdin.close()
        os.waitid(os.P_PID, background.pid, os.WEXITED | os.WNOWAIT)
        # Here the standard library stands for one that starts a service.
        service = threading.Thread(target=subprocess.Popen, args=(["sleep", "5"],))
        service.start()
        service.join()
        end_step(2)
        write_unobserved("key-beside-service")
        os.write(ctypes.CDLL(None).creat(b"native", 0o644), bytes(100_000))
        await_disk_clock(hooks.CLOCK_TICK_NS)
        end_step(3)
        end_step(4)
        ctypes.CDLL(None).utime(b"dataset", None)
        await_disk_clock(hooks.CLOCK_TICK_NS)
        end_training()
        write_unobserved("after")
        launch_context.training = 2
        start()
        write_unobserved("key-in-second-training")
    """
    run(host, code)
    assert finish(host) == {"waited", "system", "background", "native", "after"}
    keys = ["key-after-child", "key-beside-service", "key-in-second-training"]
    assert listed(host) == {Reason.UNOBSERVED: ["dataset", *keys]}


def test_a_stop_stores_what_a_checkpoint_only_lists(host: Host) -> None:
    run(host, 'start(); shell("touch model.onnx")')
    assert not host.copy() and listed(host) == {Reason.UNOBSERVED: ["model.onnx"]}
    assert finish(host, is_finished=False) == {"model.onnx"} and not listed(host)


def test_a_file_that_grows_after_the_scripts_exit_fails_no_launch(
    host: Host,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run(host, 'start(); save_model("model"); shell("touch monitor.log")')
    put_files = type(host.remote).put_files

    def put_while_it_grows(*args: object) -> None:
        with (host.cwd / "monitor.log").open("a") as file:
            file.write("x")
        put_files(*args)  # pyright: ignore[reportArgumentType]

    monkeypatch.setattr(type(host.remote), "put_files", put_while_it_grows)
    assert finish(host) == {"model"} and listed(host) == {Reason.UNOBSERVED: ["monitor.log"]}


def test_runs_that_share_a_directory_store_only_their_own_files(host: Host, tmp_path: Path) -> None:
    other = Host(tmp_path / "b", tmp_path / "other-store")
    (host.cwd / "other-run").mkdir()
    (host.cwd / "other-run/launch.lock").touch()
    other.cwd, other.journal = host.cwd, Journal(other.journal.store, str(host.cwd / "other-run"), str(host.cwd))
    other.journal.note_launch()
    run(host, 'os.mkdir("out"); start(); save_model("out/a.pt"); save_model("a.pt"); end_training()')
    run(other, 'start(); save_model("out/b.pt"); save_model("b.pt"); os.mkdir("out/b"); shell("touch out/b/video")')
    (host.cwd / "out/plain-run").mkdir()
    for name in ("launch.lock", "model"):
        (host.cwd / "out/plain-run" / name).touch()
    assert finish(host) == {"out/a.pt", "a.pt"} and not listed(host)


def test_a_run_directory_with_results_gives_none_of_outlasts_files(host: Host) -> None:
    code = """
        start()
        save_model("run/model")
        end_training()
        os.mkdir("run/programs")
        shell("touch run/model.onnx run/script.json run/programs/0a.json")
        Path("run/done.json").touch()
    """
    run(host, code)
    assert finish(host) == {"run/model", "run/model.onnx"} and not listed(host)


def test_a_checkpoint_costs_no_more_beside_a_large_dataset(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    num_files = 4 * MAX_PREPARED
    for number in range(num_files):
        (host.cwd / f"{number}.jpg").touch()
    code = f"""
        from outlast.launch.outputs import records
        if is_restart := Path("data").exists():
            hooks.Journal.of_this_rank().note(records.Start(time.time_ns(), group=1))
        os.makedirs("data", exist_ok=True)
        for number in range({num_files}):
            Path(f"data/{{number}}").write_text("x")
        losses = open("losses", "w")
        await_disk_clock()
        start()
        losses.write("1")
        losses.close()
        save_model("model")
        shell("touch model.onnx")
    """
    for _ in range(2):
        run(host, code)
    examined, examine = [], discovery._Search._examine
    monkeypatch.setattr(discovery._Search, "_examine", lambda *args: examined.append(args) or examine(*args))
    discovery.discover(host.journal)
    assert len(examined) <= discovery.MAX_QUICK_ENTRIES and len(host.journal.read().paths) <= 2 * MAX_PREPARED + 1
    assert finish(host) == {"losses", "model", "model.onnx"}


def test_a_thread_is_observed_while_outlast_watches_another(host: Host) -> None:
    code = """
        import threading, torch
        from outlast.programs.effects.diverted_writes import diverting_writes
        from outlast.programs.effects.output_guard import OutputGuard

        def save(name):
            thread = threading.Thread(target=lambda: (open(name, "w").close(), torch.save([], name + ".pt")))
            thread.start()
            thread.join()

        start()
        with (guard := OutputGuard({}, is_sharded=True)).watching():
            save("evaluated")
            os.mkdir("noted")
        assert not guard.output  # the journal isn't the batch's file
        with diverting_writes(Path("run")):
            save("checked")
            torch.save([], "diverted.pt")
    """
    run(host, code)
    names = {Path(path).name for path in host.journal.read().written if Path(path).exists()}
    assert names == {"evaluated", "evaluated.pt", "checked", "checked.pt"}
    assert str(host.cwd / "diverted.pt") not in host.journal.read().written


@pytest.fixture
def login_server() -> Iterator[str]:
    """Yield the address of a server that accepts any token of the Hugging Face Hub or of Weights & Biases."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            user = {"name": "me", "auth": {"accessToken": {"role": "write", "displayName": "mine"}}}
            body = json.dumps(user | {"data": {"viewer": {"id": "1", "entity": "me", "username": "me"}}}).encode()
            self.send_response(200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_GET

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("directory", ["hf", "hf/out", "home"])
def test_a_login_stays_out_of_the_store(
    host: Host,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    login_server: str,
    directory: str,
    when: str,
) -> None:
    pytest.importorskip("wandb")
    for name in [name for name in os.environ if name.startswith(("HF_", "WANDB_", "XDG_", "NETRC"))]:
        monkeypatch.delenv(name)
    (tmp_path / "home").mkdir()
    variables = {"HOME": tmp_path / "home", "HF_HOME": tmp_path / "hf", "WANDB_ERROR_REPORTING": "false"}
    for name, value in {**variables, "HF_ENDPOINT": login_server, "WANDB_BASE_URL": login_server}.items():
        monkeypatch.setenv(name, str(value))
    secret = "0123456789" * 4
    code = f"""
        import huggingface_hub, wandb

        def log_in(when):
            if when == "{when}":
                huggingface_hub.login("hf_{secret}")
                wandb.login(key="{secret}")

        log_in("before")
        os.makedirs(out := "../{directory}", exist_ok=True)
        Path(out, "vocab").touch()
        start()
        save_model(out + "/model")
        end_training()
        Path(out, "config.json").touch()
        log_in("after")
    """
    run(host, code)
    assert all(secret in (tmp_path / name).read_text() for name in ("hf/token", "hf/stored_tokens", "home/.netrc"))
    assert finish(host) == {f"_root{tmp_path}/{directory}/{name}" for name in ("vocab", "model", "config.json")}
