"""Further kinds of scripts that start processes of their own, beside the plain script."""

import subprocess
import sys
from pathlib import Path

import pytest
from forked import outlast

from outlast.errors import EXIT_OK, EXIT_REFUSED

PRELUDE = """
import os, signal, sys
import torch, torch.distributed as dist, torch.multiprocessing as mp

def fit(model, optimizer, backward=torch.Tensor.backward):
    for step in range(12):
        backward(model(torch.randn(4, 4)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if step == 6 and "MARKER" in os.environ and not os.path.exists(os.environ["MARKER"]):
            os.close(os.open(os.environ["MARKER"], os.O_CREAT))
            os.kill(os.getpid(), signal.SIGKILL)

def build(rank):
    torch.manual_seed(rank)
    model = torch.nn.Linear(4, 1)
    return model, torch.optim.Adam(model.parameters(), 0.1)

def report(rank, value):
    with open(f"result{rank}", "w") as file:
        print(value, file=file)

def alone(rank):
    model, optimizer = build(rank)
    fit(model, optimizer)
    report(rank, model.weight.tolist())

def together(rank, size=2):
    dist.init_process_group("gloo", f"file://{os.getcwd()}/rendezvous", rank=rank, world_size=size)
    model, optimizer = build(rank)
    fit(torch.nn.parallel.DistributedDataParallel(model), optimizer)
    report(rank, model.weight.tolist())
    dist.barrier()
    dist.destroy_process_group()
    sys.exit(0)

def prepare(number):
    open(f"part{number}", "w").close()

def with_fabric(fabric):
    model, optimizer = fabric.setup(*build(fabric.global_rank))
    fit(model, optimizer, fabric.backward)
    report(fabric.global_rank, model.weight.tolist())

def unseeded(rank):
    dist.init_process_group("gloo", f"file://{os.getcwd()}/rendezvous", rank=rank, world_size=2)
    report(rank, torch.rand(1).item())
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    fit(model, torch.optim.SGD(model.parameters(), 0.1))
    dist.barrier()

def connect(rank):
    dist.init_process_group("gloo", f"file://{os.getcwd()}/first", rank=rank, world_size=2)
    dist.barrier()
    dist.destroy_process_group()

def one_step(rank):
    build(rank)[1].step()

def with_global_model(rank, name):
    torch.manual_seed(7)
    fit(SHARED, torch.optim.SGD(SHARED.parameters(), 0.1))
    report(name, SHARED.weight.tolist())

def with_flag(rank):
    alone(rank)
    report("flag", [*os.registered])

def with_variable(rank):
    alone(rank)
    report("variable", SETTING)

SETTING = os.environ.get("SETTING")

SHARED = torch.nn.Linear(4, 1, bias=False)
torch.nn.init.ones_(SHARED.weight)
os.registered = [*getattr(os, "registered", ()), "once"]  # stands for a library's registry

if __name__ == "__main__":
"""
HELPER = """
import torch, train
torch.manual_seed(5)
SCALE = torch.rand(1).item()

def work(rank):
    train.report("drawn" + str(rank), (SCALE, torch.rand(1).item()))
    train.together(rank)
"""
FABRIC = "import lightning; lightning.Fabric(accelerator='cpu', devices=2, strategy='{}').launch(with_fabric)"


def launch(directory: Path, call: str, *program: str) -> tuple[int, str]:
    (directory / "host").mkdir()
    (directory / "host" / "helper.py").write_text(HELPER)
    (directory / "host" / "train.py").write_text(f"{PRELUDE}    {call}\n")
    words = ("launch", *(program or ["train.py"]), "--page=off", "--checkpoint.interval=2")
    done = outlast(*words, "--checkpoint.async_mode=disabled", cwd=directory / "host", MARKER=f"{directory}/killed")
    return done.returncode, done.stdout + done.stderr


def results(directory: Path) -> dict[str, str]:
    return {file.name: file.read_text() for file in directory.glob("result*")}


@pytest.mark.parametrize(
    ("call", "program"),
    [
        ("mp.spawn(alone)", ()),
        ("mp.spawn(together, nprocs=2)", ("-m", "train")),
        ("mp.spawn(prepare); mp.spawn(prepare, nprocs=2); mp.spawn(together, nprocs=2)", ()),
        ("mp.spawn(prepare, nprocs=2); alone(0)", ()),
        ("mp.spawn(connect, nprocs=2); alone(0)", ()),
        ("mp.spawn(one_step); mp.spawn(together, nprocs=2)", ()),
        ("[mp.spawn(with_global_model, (n,)) for n in 'ab']; report('parent', SHARED.weight.tolist())", ()),
        ("SHARED.weight.data.add_(1); mp.spawn(with_global_model, ('a',))", ()),
        ("unrelated = build(3); mp.spawn(with_flag); report('parent', unrelated[0].weight.tolist())", ()),
        ("os.environ['SETTING'] = 'set'; mp.spawn(with_variable)", ()),
        ("import helper; helper.SCALE = 2; mp.spawn(helper.work, nprocs=2); report('parent', helper.SCALE)", ()),
        ("together(0, 1) if 'RANK' in os.environ else mp.spawn(together, nprocs=2)", ()),
        ("mp.spawn(together, nprocs=2)", ("train.py", "--with-others", "--run-dir=run")),
        (FABRIC.format("ddp"), ()),
        (FABRIC.format("ddp_spawn"), ()),
    ],
    ids=[
        *("one child", "a module", "after other children", "only other children", "ranks that only prepare"),
        *("a probe on one rank", "a global model twice", "a global model of the parent", "one top level"),
        *("a variable for the top level", "an import under the guard", "also for torchrun", "in a pool"),
        *("Fabric", "Fabric with spawn"),
    ],
)
def test_a_kill_changes_no_bit(tmp_path: Path, call: str, program: tuple[str, ...]) -> None:
    code, out = launch(tmp_path, call, *program)
    assert code == EXIT_OK and "resumed from step" in out and "warning" not in out, out
    (tmp_path / "plain").mkdir()
    subprocess.run([sys.executable, "../host/train.py"], cwd=tmp_path / "plain", check=True, timeout=300)
    assert results(tmp_path / "host") == results(tmp_path / "plain") != {}


def test_ranks_without_a_seed_draw_their_own_numbers(tmp_path: Path) -> None:
    code, out = launch(tmp_path, "mp.spawn(unseeded, nprocs=2)")
    assert code == EXIT_OK and "resumed from step" in out, out
    assert len({*results(tmp_path / "host").values()}) == 2


def test_ranks_of_a_larger_job_are_rejected(tmp_path: Path) -> None:
    code, out = launch(tmp_path, "mp.spawn(together, args=(4,), nprocs=2)")
    assert code == EXIT_REFUSED and "of 4: expected the same numbers, as on a single node" in out, out


def test_a_parent_that_sets_up_a_larger_job_is_rejected(tmp_path: Path) -> None:
    code, out = launch(tmp_path, "os.environ['WORLD_SIZE'] = '4'; mp.spawn(together, nprocs=2)")
    assert code == EXIT_REFUSED and "with WORLD_SIZE=4: expected the same numbers" in out, out


def test_a_script_that_insists_on_torchrun_gets_its_variables(tmp_path: Path) -> None:
    code, out = launch(tmp_path, "together(0, 1) if 'RANK' in os.environ else sys.exit('use torchrun, not spawn')")
    assert code == EXIT_OK and "resumed from step" in out and "spawns no ranks without those variables" in out, out
