"""`outlast replay` on runs of users' scripts."""

import json
import os
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from cases import in_full
from forked import EXACT, outlast
from paths import PROGRAMS_DIR
from replays import files_of, rejection, replay_json
from runs import user_env

from outlast.audit import audit, compare
from outlast.core.events import read_events
from tests.system.replay.test_script_runs import SCRIPT, WORDS, run_python, train


def test_each_innocent_difference_gets_its_explanation(tmp_path):
    run_dir = train(tmp_path, "unseeded")
    script, words = run_dir.parent / "train.py", tmp_path / "words.txt"
    script.write_text(f"{SCRIPT}\n# a comment changes no result\n")
    assert replay_json(run_dir, "--verify")["verdict"] == "match"
    script.write_text(SCRIPT)
    assert "lr = 0.1, the replay has 0.2" in (line := rejection(run_dir, "--verify", RATE="0.2")) and "RATE" in line
    words.write_text(" ".join(WORDS[:3] + WORDS[:2:-1]))
    assert "reads words.txt, modified after the run began" in rejection(run_dir, "--verify")
    os.utime(words, (0, 0))
    assert "other data or code" in rejection(run_dir, "--verify")
    words.unlink()
    assert "FileNotFoundError" in rejection(run_dir, "--step", "2")
    words.write_text(" ".join(WORDS))
    moved = script.rename(script.with_name("moved.py"))
    assert "train.py, which a replay of" in rejection(run_dir, "--verify")
    assert outlast("replay", run_dir, "--verify", moved, cwd=moved.parent).returncode == 0


def test_a_value_of_the_process_in_the_state_is_not_corruption(tmp_path):
    report = replay_json(train(tmp_path, "timed"), "--step", "3", code=2)
    assert "such as a time or a path" in str(report["causes"]) and report["step"]["step"] == 3


def test_a_nondeterministic_script_is_not_corruption(tmp_path):
    script = SCRIPT.replace("* 1.0", "* (1 + os.getpid() * (microbatch.number == 7))")
    assert "two replays differ from each other" in rejection(train(tmp_path, script=script), "--verify")


def test_an_update_that_only_the_leader_makes_is_not_corruption(tmp_path):
    decay = "if run.is_leader:\n            optimizer.param_groups[0]['lr'] /= 1 + (step == 3)"
    script = SCRIPT.replace("if run.is_leader:", decay)
    assert "the program sets another learning rate" in rejection(train(tmp_path, script=script), "--verify")


def test_a_scripts_branch_trains_with_the_printed_command(tmp_path):
    script = SCRIPT.replace(', "store": "store"', "")
    run_dir = train(tmp_path, "unseeded", script=script, launch=("--groups=2",))
    assert outlast("branch", run_dir, tmp_path / "new", "--skip", "3").returncode == 2
    printed = outlast("branch", run_dir, tmp_path / "new", "--step", "4").stdout
    _, directory, _, _, *words = shlex.split(printed.rpartition("to train it: ")[2])
    run_python(Path(directory), "-m", "outlast.cli", *words)
    parent, branch = (audit(read_events(each)) for each in (run_dir, tmp_path / "new"))
    assert branch.finished and not branch.broken and compare(parent, branch).same


def test_a_scripts_branch_is_launched_by_its_directory(tmp_path):
    run_dir = train(tmp_path, script=SCRIPT.replace(', "store": "store"', ""))
    new = tmp_path / "new"
    assert outlast("branch", run_dir, new, "--step", "3").returncode == 0
    run_python(run_dir.parent, "-m", "outlast.cli", "launch", "--run-dir", new)
    parent, branch = (audit(read_events(each)) for each in (run_dir, new))
    assert branch.finished and compare(parent, branch).same
    assert "a script trained" in outlast("launch", "--run-dir", run_dir).stderr


def test_a_native_write_and_an_upload_each_need_their_flag(tmp_path):
    (models := tmp_path / "models").mkdir()
    with socket.create_server(("127.0.0.1", 0)) as server:
        export = f"""import socket, subprocess
subprocess.run("echo export >> {models}/model.txt", shell=True, check=True)
socket.create_connection({server.getsockname()}).close()
"""
        run_dir = train(tmp_path, script=export + SCRIPT)
        server.accept()[0].close()
        server.setblocking(False)
        before, line = files_of(tmp_path), rejection(run_dir, "--verify")
        assert "model.txt: Permission denied" in line and "--allow-write" in line and files_of(tmp_path) == before
        line = rejection(run_dir, "--verify", "--allow-write", models)
        assert f"127.0.0.1:{server.getsockname()[1]}, which needs --allow-network" in line
        with pytest.raises(BlockingIOError):
            server.accept()
        done = outlast("branch", run_dir, tmp_path / "new", "--step=2", "--allow-write", models, "--allow-network")
        assert done.returncode == 0, done.stderr
        server.accept()[0].close()


def test_a_host_without_a_sandbox_warns_and_replays(tmp_path):
    run_dir = train(tmp_path)
    (tmp_path / "sitecustomize.py").write_text(
        "from outlast.tools.replay import sandbox\ndef deny(*args): raise PermissionError\nsandbox._libc = deny"
    )
    done = outlast("replay", run_dir, "--verify", PYTHONPATH=str(tmp_path), FORKED_EXECS_CHILDREN="1")
    assert done.returncode == 0 and "repeat uploads" in done.stderr and "without Landlock" in done.stderr


def test_loader_workers_and_a_cached_dataset_work_in_the_sandbox(tmp_path):
    script = """
import datasets, torch, outlast
torch.manual_seed(0)
rows = datasets.Dataset.from_text("../words.txt").map(lambda row: {"x": [*map(ord, row["text"][:8])]})
loader = torch.utils.data.DataLoader(torch.tensor(rows[0]["x"]).view(8, 1) / 99, 2, num_workers=2)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with outlast.run("run", model, optimizer, data=loader, steps=3) as run:
    for step in run:
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""
    (project := tmp_path / "project").mkdir()
    (temporary := tmp_path / ("long" * 20)).mkdir()
    (tmp_path / "words.txt").write_text(" ".join(WORDS))
    (project / "train.py").write_text(script)
    env = {"HF_HOME": str(cache := tmp_path / "cache"), "HF_HUB_OFFLINE": "1", "FORKED_EXECS_CHILDREN": "1"}
    subprocess.run([sys.executable, "train.py"], cwd=project, env=user_env() | env, check=True, timeout=240)
    before = files_of(cache)
    assert replay_json(project / "run", "--verify", TMPDIR=str(temporary), **env)["matched_steps"] == 3
    assert before and files_of(cache) == before


def test_scaled_gradients_are_reported_unscaled_and_an_overflow_is_located(tmp_path):
    script = """
import torch, outlast
torch.manual_seed(0)
model, scaler = torch.nn.Sequential(torch.nn.Linear(4, 1)), torch.amp.GradScaler("cpu", 2.0**10)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with outlast.run("run", model, optimizer, scaler, steps=2) as run:
    for step in run:
        for microbatch in step:
            with torch.autocast("cpu", torch.float16):
                scaler.scale(model(torch.ones(4) * 100 ** (step - 1)).float().sum()).backward()
        scaler.step(optimizer)
        scaler.update()
"""
    run_dir = train(tmp_path, script=script)
    first, second = (replay_json(run_dir, "--step", step)["step"] for step in "12")
    assert first["microbatches"][0]["grad_norm"] == pytest.approx(5**0.5)
    assert {layer["name"]: layer["grad_norm"] for layer in first["layers"]} == {"0.weight": 2.0, "0.bias": 1.0}
    assert (second["non_finite"]["module"], second["non_finite"]["pass"], second["layers"]) == ("0", "backward", [])


def test_a_long_sample_does_not_look_like_a_spike_in_transformers(tmp_path):
    """The trainer divides each microbatch's summed loss by the targets of the whole step."""
    script = """
import json, torch, transformers, outlast.hf
torch.manual_seed(0)
sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**sizes))
rows = [{"input_ids": (x := torch.randint(64, (n,))), "labels": torch.cat((x[:1] * 0 - 100, x[1:]))} for n in (4, 32)]
plain = {len(row["labels"]) - 1: model(**{k: v[None] for k, v in row.items()}).loss.item() for row in rows}
open("plain.json", "w").write(json.dumps(plain))
args = transformers.TrainingArguments("run", per_device_train_batch_size=1, gradient_accumulation_steps=2, max_steps=1)
outlast.hf.survive(transformers.Trainer(model, args, train_dataset=rows)).train()
"""
    output = train(tmp_path, script=script)
    found = {
        str(m["weight"]): m["loss"] for m in replay_json(output / "_outlast", "--step", "1")["step"]["microbatches"]
    }
    assert found == pytest.approx(json.loads(output.with_name("plain.json").read_text()), rel=1e-5)


def test_a_later_run_of_one_process_gets_one_line(tmp_path):
    repeated = (
        f"for name in 'first', 'run':\n    exec({SCRIPT!r}.replace('\"run\"', 'name').replace('\"store\"}}', '\"\"}}'))"
    )
    run_dir = train(tmp_path, script=repeated)
    assert "is run number 2 of its process" in rejection(run_dir, "--verify")
    assert replay_json(run_dir.with_name("first"), "--verify")["verdict"] == "match"


def test_a_launched_script_keeps_its_seed_and_multiplier(tmp_path):
    flags = "--groups=2", "--ranks-per-group=2", *EXACT, "--chaos=kill g0 at step 2"
    run_dir = train(tmp_path, "unseeded", launch=flags)
    report = replay_json(run_dir, "--step", "3")
    assert report["checkpoint"] == 0 and [len(m["samples"]) for m in report["step"]["microbatches"]] == [2, 2, 2]


@pytest.mark.parametrize(
    ("ranks", "words"),
    [
        *in_full((1, ["replayed_frameworks.py", "transformers"])),
        (1, ["replayed_frameworks.py", "lightning"]),
        *in_full(
            (1, ["stream_program.py", "shuffled"]),
            (2, ["own_ranks.py", "sharded", "run"]),
            (2, ["normalized_loop.py", "unsharded", "3"]),
            (4, ["mesh_loop.py", "dp_shard2-tp2-fsdp"]),
        ),
    ],
)
def test_every_front_end_replays(tmp_path, ranks, words):
    """The microbatches' norms bound that of the step, which the run has recorded."""
    (project := tmp_path / "project").mkdir()
    launch = ["-m", "outlast.cli", "launch", PROGRAMS_DIR / words[0], "--groups=2", f"--ranks-per-group={ranks}"]
    run_python(project, *launch, *EXACT, "--run-dir=run", "--", *words[1:])
    before, commits = files_of(project), [e for e in read_events(project / "run") if e["kind"] == "commit"]
    assert replay_json(project / "run", "--verify")["matched_steps"] == commits[-1]["step"]
    step = replay_json(project / "run", "--step", "3")["step"]
    norm, microbatches = step["recorded"]["grad_norm"], step["microbatches"]
    assert sum(layer["grad_norm"] ** 2 for layer in step["layers"]) == pytest.approx(norm**2, rel=1e-4)
    bound = sum(m["grad_norm"] * m["weight"] for m in microbatches) / sum(m["weight"] for m in microbatches)
    assert norm * 0.999 <= bound < 10 * norm and all(m["samples"] for m in microbatches), json.dumps(step)[:2000]
    assert files_of(project) == before
    assert "transformers" not in words or " of forty" in microbatches[0]["samples"][0]["text"]
