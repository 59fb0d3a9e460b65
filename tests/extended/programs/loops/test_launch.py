"""Further launches of scripts that have their own loops: hosts, ranks, libraries, and scripts that don't fit."""

import os
import shutil
import sys
from pathlib import Path

import pytest
from forked import outlast

from outlast.errors import EXIT_FAILED, EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.launch.helpers.lighthouse import free_port
from tests.system.programs.loops.test_launch import EPOCHS, launch, plain_result, write

DDP = """
torch.distributed.init_process_group("gloo")
torch.manual_seed(10 + torch.distributed.get_rank())
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(4, 99), nn.Linear(99, 4), model))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
"""
FSDP = """
torch.distributed.init_process_group("gloo")
torch.distributed.fsdp.fully_shard(model)
torch.manual_seed(10 + torch.distributed.get_rank())
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
"""
WITHOUT_LANDLOCK = """
from outlast.tools.replay import sandbox

sandbox.restrict_writes = lambda directories: False
"""
FABRIC = """
from lightning import Fabric
fabric = Fabric(accelerator="cpu", precision="bf16-mixed")
model, optimizer = fabric.setup(model, optimizer)
loader = fabric.setup_dataloaders(loader)
def update(x):
    fabric.backward(model(x).square().mean())
    optimizer.step(), optimizer.zero_grad()
"""
ACCELERATE = """
from accelerate import Accelerator
accelerator, loader = Accelerator(cpu=True), DataLoader(Noisy(48), 4, shuffle=True)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
def update(x):
    accelerator.backward(model(x).square().mean())
    optimizer.step(), scheduler.step(), optimizer.zero_grad()
"""
ACCELERATOR_STATE = """
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration
project = ProjectConfiguration("out", automatic_checkpoint_naming=True)
class Counting(Accelerator):
    passes = 0
    def backward(self, loss):
        self.passes += 1
        super().backward(loss)
accelerator = KIND(cpu=True, gradient_accumulation_steps=2, project_config=project)
critic = network()
critic_optimizer = torch.optim.AdamW(critic.parameters(), 0.01)
pairs = [accelerator.prepare(model, optimizer), accelerator.prepare(critic, critic_optimizer)]
for epoch in range(4):
    if epoch == 1:
        accelerator.gradient_accumulation_steps = 3
    batches = DataLoader(Noisy(40), 4, shuffle=True)
    if KIND is Accelerator:  # a subclass's list of loaders is tracked, and can't be stored
        batches = accelerator.prepare(batches)
    for i, x in enumerate(batches):
        for net, net_optimizer in pairs:  # so the Accelerator's count is no multiple of 3 after an update
            with accelerator.accumulate(net):
                accelerator.backward(net(x).square().mean())
                net_optimizer.step()
                net_optimizer.zero_grad()
        fault((epoch, i) == (2, 8))
    accelerator.save_state()
finish(model, critic, getattr(accelerator, "passes", None), sorted(os.listdir("out/checkpoints")))
"""
LONG_STEPS = """
from outlast.programs.loops import moments
sys.now = 0.0
moments.time = type("Clock", (), {"monotonic": lambda: sys.now})
for step, x in enumerate(loader, 1):
    for part in range(2):
        sys.now += 10
        update(x) if part else model(x).mean().backward()
        fault(step == 3, number=signal.SIGTERM)
    sys.now += 10 * torch.distributed.get_rank()
    torch.distributed.barrier()
finish(model)
torch.distributed.destroy_process_group()
"""
PORT = """
import outlast
with outlast.run("run", model, optimizer, steps=5) as run:
    for step in run:
        for _ in step:
            model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
"""
TRAINER = """
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
class Fault(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        fault(state.global_step == 6, "later")
finish(model)
first = open("result").read()
language_model = GPT2LMHeadModel(GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1))
rows = [{"input_ids": x, "labels": x} for x in torch.randint(8, (16, 4))]
arguments = TrainingArguments("out", max_steps=7, use_cpu=True)
Trainer(language_model, arguments, train_dataset=rows, callbacks=[Fault()]).train()
open("result", "w").write(first)
"""
CAPTURE = """
from outlast.launch.rank.unmodified import own_loops
sys.is_capturing = False  # the simulated GPU has no graphs
own_loops.is_capturing = lambda: sys.is_capturing
"""
PROBE = """
def fit(is_probe, batch_size=4):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for epoch in range(3):
        for i, x in enumerate(loader):
            if batch_size > 4:
                raise torch.OutOfMemoryError
            model(x).square().mean().backward()
            optimizer.step(), optimizer.zero_grad()
            if is_probe:
                return
            fault((epoch, i) == (1, 1), number=signal.SIGTERM)
for size in (8, 4):
    try:
        fit(True, size)
    except torch.OutOfMemoryError:
        pass
fit(False)
finish(model)
"""


def result(directory: Path, host: str = "host") -> str:
    return (directory / host / "result").read_text()


@pytest.mark.parametrize(("setup", "ranks"), [(DDP, 3), (FSDP, 2), (ACCELERATE, 2), (FABRIC, 1)], ids=range(4))
def test_ranks_and_libraries_have_their_plain_bits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setup: str, ranks: int
) -> None:
    monkeypatch.setenv("FORKED_EXECS_CHILDREN", "1")  # an import may draw random numbers, so none is preloaded
    write(tmp_path, setup + EPOCHS + "torch.distributed.destroy_process_group()" * (ranks > 1))
    code, out = launch(tmp_path, f"--data-parallel={ranks}")
    assert code == EXIT_OK and "verified the resume" in out and "warning:" not in out, out
    torchrun = ("-m", "torch.distributed.run", f"--nproc-per-node={ranks}", f"--master-port={free_port()}")
    assert result(tmp_path) == plain_result(tmp_path, *(torchrun if ranks > 1 else ()))


@pytest.mark.parametrize("kind", ["Accelerator", "Counting"])
def test_an_accelerator_continues_its_accumulation_and_numbers_its_checkpoints(tmp_path: Path, kind: str) -> None:
    write(tmp_path, ACCELERATOR_STATE.replace("KIND", kind))
    code, out = launch(tmp_path)
    assert code == EXIT_OK and "verified the resume" in out and "warning:" not in out, out
    assert result(tmp_path) == plain_result(tmp_path)


def test_ranks_stop_after_a_long_step_although_only_one_has_moments(tmp_path: Path) -> None:
    write(tmp_path, DDP + LONG_STEPS)
    code, out = launch(tmp_path, "--data-parallel=2")
    assert code == EXIT_STOPPED and "stopped: step 3 " in out, out
    code, out = launch(tmp_path, "--data-parallel=2")
    assert code == EXIT_OK and "verified the resume" in out and "warning:" not in out, out
    torchrun = ("-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}")
    assert result(tmp_path) == plain_result(tmp_path, *torchrun)


def test_ranks_without_a_process_group_are_rejected(tmp_path: Path) -> None:
    write(tmp_path, EPOCHS)
    code, out = launch(tmp_path, "--data-parallel=2")
    assert code == EXIT_REFUSED and "2 ranks, but no process group" in out, out


def test_new_hosts_continue_in_the_first_output_directory_and_repeat_the_end(tmp_path: Path) -> None:
    directory = 'import time\nout = f"out/{time.time_ns()}"\nos.makedirs(out)\n'
    loop = EPOCHS.replace(
        "(1, 4))", "(1, 4), number=signal.SIGTERM)\n    torch.save(model.state_dict(), f'{out}/{epoch}.pt')"
    )
    write(tmp_path, directory + loop.replace("finish(model)", "finish(model, torch.load(f'{out}/0.pt'))"))
    options = ("--data-parallel=1", f"--checkpoint.store={tmp_path}/store")
    code, out = launch(tmp_path, *options, host="first")
    assert code == EXIT_STOPPED and len([*tmp_path.glob("first/out/*")]) == 1, out
    shutil.rmtree(tmp_path / "first")
    expected = plain_result(tmp_path)
    for host in ("second", "third"):
        code, out = launch(tmp_path, *options, host=host)
        assert code == EXIT_OK and "the script trains in" not in out and "warning" not in out, out
        assert result(tmp_path, host) == expected
    assert sorted(file.name for file in tmp_path.glob("store/outputs/out/*/*.pt")) == ["0.pt", "1.pt", "2.pt"]
    assert outlast("audit", "store", cwd=tmp_path).returncode == EXIT_OK


def test_folds_and_a_later_loop_are_trainings_of_their_own(tmp_path: Path) -> None:
    text = """
scores = []
for fold in range(2):
    model = network()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for i, x in enumerate(loader):
        update(x)
        fault((fold, i) == (1, 5))
    scores.append(model[0].weight.sum().item())
for step in range(8):
    update(torch.randn(4, 4))
    fault(step == 7, "later")
finish(model, scores)
"""
    write(tmp_path, text)
    code, out = launch(tmp_path, "--data-parallel=1")
    assert code == EXIT_OK and "training 3 of the program" in out and "warning" not in out, out
    assert result(tmp_path) == plain_result(tmp_path) and "trainings/3/checkpoints/step-00000004" in out


EARLY_STOPS = """
scores = []
for fold in range(2):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    try:
        for i, x in enumerate(loader):
            update(x)
            fault((fold, i) == (1, 4), "in the loop")
            if i == 4:
                raise LookupError(i)
    except LookupError as e:
        scores.append(e.args)
    model.module[0].weight.data /= 2
    print(fold, file=open(f"log{torch.distributed.get_rank()}", "a"))
    fault(fold == 0, "between")
fault(True, "after")
finish(model, scores)
torch.distributed.destroy_process_group()
"""


def test_ranks_end_their_trainings_with_exceptions_and_are_killed_after_those(tmp_path: Path) -> None:
    write(tmp_path, DDP + EARLY_STOPS)
    options = ("--ranks-per-group=2", f"--checkpoint.store={tmp_path}/store")
    torchrun = ("-m", "torch.distributed.run", "--nproc-per-node=2", f"--master-port={free_port()}")
    expected = plain_result(tmp_path, *torchrun)
    for host, restarts in (("first", 3), ("second", 0)):
        code, out = launch(tmp_path, *options, host=host)
        assert code == EXIT_OK and "finished with LookupError" in out and "warning" not in out, out
        assert f"{restarts} restarts" in out and result(tmp_path, host) == expected, out
        assert (tmp_path / host / "log0").read_text() == "0\n1\n"
    assert outlast("audit", "store", cwd=tmp_path).returncode == EXIT_OK


def test_a_stop_after_a_caught_exception_loses_no_step(tmp_path: Path) -> None:
    loop = "try:\n    for i, x in enumerate(loader):\n        update(x)\n        assert i < 4\nexcept AssertionError:\n"
    stop = """    pass
if "FAULTS" in os.environ and not os.path.exists("../stopped"):
    import json, time
    os.mknod("../stopped")
    os.kill(json.load(open("run/job.json"))["pid"], signal.SIGTERM)
    time.sleep(300)
finish(model)
"""
    write(tmp_path, loop + stop)
    code, out = launch(tmp_path, f"--checkpoint.store={tmp_path}/store")
    assert code == EXIT_STOPPED, out
    code, out = launch(tmp_path, f"--checkpoint.store={tmp_path}/store", host="second")
    assert code == EXIT_OK and "step-00000005" in out and result(tmp_path, "second") == plain_result(tmp_path), out


@pytest.mark.parametrize("host", ["first", "second"])
def test_the_code_between_trainings_prints_once(tmp_path: Path, host: str) -> None:
    text = """
for fold in range(3):
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for i, x in enumerate(loader):
        update(x)
        fault((fold, i) == (1, 2), number=signal.SIGTERM)
    print("score of fold", fold)
finish(model)
"""
    write(tmp_path, text)
    options = ("--data-parallel=1", f"--checkpoint.store={tmp_path}/store")
    code, first = launch(tmp_path, *options, host="first")
    assert code == EXIT_STOPPED, first
    code, second = launch(tmp_path, *options, host=host)
    assert code == EXIT_OK and [(first + second).count(f"score of fold {n}") for n in range(3)] == [1, 1, 1], second


def test_an_installed_package_may_own_the_loop(tmp_path: Path) -> None:
    package = tmp_path / "host" / "site-packages" / "fitting"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("""
def fit(model, loader, update, fault):
    total = 0.0
    for epoch in range(3):
        for i, x in enumerate(loader):
            update(x)
            total += model[0].weight.sum().item()
            fault((epoch, i) == (1, 4))
    return total
""")
    write(
        tmp_path,
        f"sys.path.append('{package.parent}')\nimport fitting\nfinish(fitting.fit(model, loader, update, fault))",
    )
    shutil.copy(tmp_path / "train.py", tmp_path / "host")
    code, out = launch(tmp_path, "--data-parallel=1", program="-m train")
    assert code == EXIT_OK and "verified the resume" in out and result(tmp_path) == plain_result(tmp_path), out


def test_several_groups_take_the_steps_before_a_run_for_a_warm_up(tmp_path: Path) -> None:
    groups = "--groups=2"
    setup = "torch.distributed.init_process_group('gloo')\nmodel = nn.Linear(4, 1)\n"
    setup += "optimizer = torch.optim.SGD(model.parameters(), 0.1)\n"
    write(tmp_path, f"{setup}for _ in range(5):\n    update(torch.ones(2, 4))\n{PORT}")
    code, out = launch(tmp_path, groups, f"--checkpoint.store={tmp_path}/store")
    assert code == EXIT_OK and "2 groups, 0 restarts" in out and "step 5/5" in out, out
    assert outlast("audit", "store", cwd=tmp_path).returncode == EXIT_OK
    code, out = launch(tmp_path, groups, f"--checkpoint.store={tmp_path}/store", host="second")
    assert code == EXIT_OK and "the script trains in" not in out, out


@pytest.mark.parametrize("later", [TRAINER, PORT], ids=["trainer", "run"])
def test_a_loop_before_another_kind_of_training_keeps_its_checkpoints(tmp_path: Path, later: str) -> None:
    write(tmp_path, EPOCHS.replace("finish(model)", "") + later if later is TRAINER else EPOCHS + later)
    code, out = launch(tmp_path, f"--checkpoint.store={tmp_path}/store")
    assert code == EXIT_OK and "training 2 of the program" in out and "warning:" not in out, out
    assert (tmp_path / "store/checkpoints/step-00000018").exists() and "verified the resume" in out, out
    assert ("trainings/2/checkpoints/step-00000004" in out) == (later is TRAINER), out
    write(tmp_path, EPOCHS)
    assert result(tmp_path) == plain_result(tmp_path)


def test_a_probe_does_not_displace_the_training(tmp_path: Path) -> None:
    write(tmp_path, PROBE)
    store = f"--checkpoint.store={tmp_path}/store"
    code, out = launch(tmp_path, store, host="first")
    assert code == EXIT_STOPPED and "stopped: step 8 " in out and "warning" not in out, out
    write(tmp_path, PROBE.replace("fit(True, size)", "fit(True, batch_size=size)"))
    code, out = launch(tmp_path, store, host="edited")
    assert code == EXIT_REFUSED and "no longer has the line that made a few trial steps" in out, out
    write(tmp_path, PROBE.replace("(8, 4)", "(16, 8, 4)"))  # as on another GPU
    code, out = launch(tmp_path, store)
    write(tmp_path, PROBE)
    assert code == EXIT_OK and "verified the resume" in out and result(tmp_path) == plain_result(tmp_path), out
    assert not [*tmp_path.glob("store/trainings/*/checkpoints/*")]
    assert outlast("audit", "store", cwd=tmp_path).returncode == EXIT_OK


def test_a_file_that_runpy_starts_may_have_the_loops(tmp_path: Path) -> None:
    write(tmp_path, EPOCHS)
    (tmp_path / "train.py").rename(tmp_path / "recipe.py")
    (tmp_path / "train.py").write_text("import runpy\nrunpy.run_path('../recipe.py', run_name='__main__')")
    code, out = launch(tmp_path)
    assert code == EXIT_OK and "verified the resume" in out and result(tmp_path) == plain_result(tmp_path), out


def test_an_hdf5_file_that_training_creates_is_a_result(tmp_path: Path) -> None:
    """The module stands in for that of h5py, whose writes Python doesn't see either."""
    (tmp_path / "h5py").mkdir()
    (tmp_path / "h5py" / "h5f.py").write_text(
        "import ctypes\ncreate = lambda name: ctypes.CDLL(None).creat(name, 0o644)"
    )
    save = (
        "    os.write(file := h5f.create(b'%d.h5' % epoch), repr(model[0].bias).encode()), os.close(file)\n    for i,"
    )
    start = "from h5py import h5f\nassert not os.path.exists('1.h5')"
    write(tmp_path, start + EPOCHS.replace("    for i,", save))
    code, out = launch(tmp_path, f"--checkpoint.store={tmp_path}/store")
    assert code == EXIT_OK and result(tmp_path) == plain_result(tmp_path), out
    for name in ("1.h5", "2.h5"):
        assert (tmp_path / "store/outputs" / name).read_text() == (tmp_path / "plain" / name).read_text()


def test_only_an_optimizers_step_in_a_cuda_graph_is_rejected(tmp_path: Path) -> None:
    graph = "sys.is_capturing = True\nmodel(torch.ones(2, 4)).sum().backward()\nsys.is_capturing = False\n"
    write(tmp_path, CAPTURE + graph + EPOCHS)
    code, out = launch(tmp_path)
    assert code == EXIT_OK and "verified the resume" in out, out


def test_finding_loops_can_be_forbidden_or_forced(tmp_path: Path) -> None:
    write(tmp_path, EPOCHS)
    code, out = launch(tmp_path, "--data-parallel=1", "--find-loops=false", host="forbidden")
    assert code == EXIT_REFUSED and "the script trains in" not in out, out

    (tmp_path / "fault").unlink(missing_ok=True)
    write(tmp_path, f"import outlast\n{EPOCHS}")
    code, out = launch(tmp_path, "--data-parallel=1", "--find-loops=true")
    assert code == EXIT_OK and "verified the resume" in out and result(tmp_path) == plain_result(tmp_path), out


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("for x in loader:\n    model(x)", "or a loop that updates weights"),
        ("update(torch.randn(4, 4))", "in no `for` or `while` loop"),
        ("def steps():\n    for x in loader:\n        yield update(x)\nnext(steps())", "yields to code that a resume"),
        (CAPTURE + "for x in loader:\n    update(x)\nsys.is_capturing = True\nupdate(x)", "step in a CUDA graph"),
        (
            "import multiprocessing\ndef train():\n    for x in loader:\n        update(x)\n"
            "(child := multiprocessing.get_context('fork').Process(target=train)).start()\nchild.join()",
            "It trains in a child process",
        ),
    ],
    ids=range(5),
)
def test_what_does_not_fit_gets_one_line(tmp_path: Path, text: str, message: str) -> None:
    write(tmp_path, text)
    code, out = launch(tmp_path, "--data-parallel=1")
    assert code == EXIT_REFUSED and out.count(message) == 1 and "Traceback" not in out, out


@pytest.mark.parametrize(
    ("change", "headline"),
    [
        ("pass", "IDENTICAL: the weights of all 12 steps"),
        ("torch.offset += 1; x += torch.offset", "DIFFERENT in step 4: the weights"),
        ("x += os.getpid()", "DIFFERENT in step 1: the weights or the loss of the plain script"),
        ("torch.offset += 1; print(torch.offset, file=open('count', 'a'))", "DIFFERENT in step 12: count"),
    ],
    ids=range(4),
)
def test_a_rehearsal_compares_with_the_plain_script(tmp_path: Path, change: str, headline: str) -> None:
    log = "print(epoch, i, time.time(), file=open('log', 'a'))"
    loops = EPOCHS.replace("update(x)", f"{change}\n        update(x), {log}").replace("range(3)", "range(9)")
    write(tmp_path, f"import time\ntorch.offset = 0{loops}")
    env = {"FORKED_EXECS_CHILDREN": "1"}  # a forked rank would inherit the exit handler that deletes the sandbox
    done = outlast("rehearse", "train.py", "--data-parallel=1", cwd=tmp_path, **env)
    assert done.stdout.startswith(headline) and (done.returncode == EXIT_OK) == (change == "pass"), done.stderr
    assert not (tmp_path / "log").exists()
    if change == "pass":
        assert "4 ends of an epoch" in done.stdout and "files      1 equal" in done.stdout, done.stdout


SAVES_BATCHES = """
def update(x):
    model(x).square().mean().backward()
    optimizer.step(), optimizer.zero_grad()
    torch.save(x, f"batch{torch.distributed.get_rank()}.pt")
"""


@pytest.mark.parametrize("setup", [DDP, FSDP], ids=range(2))
def test_a_rehearsal_of_ranks_reaches_the_end_of_a_short_script(tmp_path: Path, setup: str) -> None:
    write(tmp_path, setup + SAVES_BATCHES + EPOCHS + "torch.distributed.destroy_process_group()")
    done = outlast("rehearse", "train.py", "--ranks-per-group=2", cwd=tmp_path, FORKED_EXECS_CHILDREN="1")
    assert done.stdout.startswith("IDENTICAL") and "the whole script, with 9 steps" in done.stdout, done
    assert "files      3 equal" in done.stdout, done.stdout


def test_a_rehearsals_restart_leaves_the_users_files_alone(tmp_path: Path) -> None:
    """The kernel could deny the launcher's renames, so the rehearsal runs as on one that lacks Landlock."""
    saves = "".join(f"\n        torch.save(x, {name!r})" for name in ("near.pt", str(tmp_path / "far.pt")))
    write(tmp_path, "assert open('near.pt').read() == 'mine'" + EPOCHS.replace("update(x)", f"update(x){saves}"))
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text(WITHOUT_LANDLOCK)
    files = [tmp_path / "near.pt", tmp_path / "far.pt"]
    for file in files:
        file.write_text("mine")
    before = [file.stat() for file in files]
    search_path = os.pathsep.join([str(tmp_path / "site"), *sys.path])
    done = outlast("rehearse", "train.py", cwd=tmp_path, FORKED_EXECS_CHILDREN="1", PYTHONPATH=search_path)
    assert done.stdout.startswith("IDENTICAL") and "without Landlock" in done.stderr, done.stdout + done.stderr
    assert [file.read_text() for file in files] == ["mine", "mine"]
    assert [file.stat().st_ctime_ns for file in files] == [status.st_ctime_ns for status in before]


@pytest.mark.parametrize("as_rank", ["torch.distributed.init_process_group('missing')", "torch.manual_seed(7)"])
def test_a_script_that_only_tests_for_a_rank_runs_as_under_python(tmp_path: Path, as_rank: str) -> None:
    write(tmp_path, f"if int(os.environ.get('RANK', -1)) != -1:\n    {as_rank}\n{EPOCHS}")
    code, out = launch(tmp_path, "--data-parallel=1")
    assert code == EXIT_OK and "Traceback" not in out and result(tmp_path) == plain_result(tmp_path), out


LOOKUP = "rank = int(os.environ.get('LOCAL_RANK', -1))\n"
FAILS_ONCE = """
if not os.path.exists("../failed"):
    os.system("touch ../failed")  # what the script itself creates is deleted before its second start
    raise ConnectionError("the hub is down")
"""
GROUP = "torch.distributed.init_process_group('gloo')\n"


@pytest.mark.parametrize("start", [FAILS_ONCE + GROUP, "os.environ['WORLD_SIZE']\n"], ids=range(2))
def test_a_script_that_also_requires_a_rank_keeps_it(tmp_path: Path, start: str) -> None:
    write(tmp_path, LOOKUP + start + EPOCHS)
    code, out = launch(tmp_path, "--data-parallel=1")
    assert code == EXIT_OK and "Traceback" not in out and "step 18/18" in out, out


def test_a_bug_in_a_script_that_requires_a_rank_has_its_traceback(tmp_path: Path) -> None:
    write(tmp_path, LOOKUP + GROUP + "undefined")
    code, out = launch(tmp_path, "--data-parallel=1")
    assert code == EXIT_FAILED and "NameError: name 'undefined'" in out and "ValueError" not in out, out


def test_a_passing_failure_leaves_a_trainer_its_rank(tmp_path: Path) -> None:
    training = """
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
model = GPT2LMHeadModel(GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=1))
rows = [{"input_ids": x, "labels": x} for x in torch.randint(8, (16, 4))]
Trainer(model, TrainingArguments("out", max_steps=2, use_cpu=True), train_dataset=rows).train()
if rank == 0:
    finish(model)
"""
    write(tmp_path, LOOKUP + FAILS_ONCE + training)
    code, out = launch(tmp_path, "--data-parallel=2")
    assert code == EXIT_OK and "again with them" in out and "2 groups" in out and result(tmp_path), out


def test_a_newer_checkpoint_of_the_script_skips_no_batch(tmp_path: Path) -> None:
    """The run's checkpoint is that of step 8, and the script's own is that of step 10."""
    loop = """
path = "own.pt" if os.path.exists("own.pt") else None
if path:
    weights, resume_at = torch.load(path)
    model.load_state_dict(weights)
for epoch in range(3):
    for i, x in enumerate(loader):
        if path and (epoch, i) <= resume_at:
            continue
        update(x)
        fault((epoch, i) == (1, 4))
        torch.save((model.state_dict(), (epoch, i)), "own.pt")
finish(model)
"""
    write(tmp_path, loop)
    code, out = launch(tmp_path, "--data-parallel=1")
    assert code == EXIT_OK and "other weights" not in out and result(tmp_path) == plain_result(tmp_path), out
