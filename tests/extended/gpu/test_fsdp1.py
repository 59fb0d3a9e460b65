"""A script with its own loops around FSDP1 is saved and resumed by shard, on simulated GPUs."""

from pathlib import Path

import pytest
import torch
from cases import in_full
from forked import outlast
from safetensors.torch import load_file
from simgpu.runner import Runner

from outlast.errors import EXIT_OK, EXIT_STOPPED
from outlast.launch.helpers.lighthouse import free_port
from tests.extended.gpu.test_own_loops import launch
from tests.system.programs.loops.test_launch import OPTIONS, write

SCRIPT = """
from torch.distributed.fsdp import CPUOffload, FullyShardedDataParallel, MixedPrecision, ShardingStrategy
from torch.distributed.fsdp._flat_param import FlatParamHandle
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

class Counting(nn.Linear):
    def get_extra_state(self): return self.count
    def set_extra_state(self, count): self.count = count
    def forward(self, x):
        self.count += self.training
        return super().forward(x) / (1 + self.count)

def gather(*args, original=FlatParamHandle._all_gather_flat_param):
    assert os.environ.get("MAY_GATHER") or os.environ.get("IN_SCRIPT"), "outlast has gathered weights"
    return original(*args)
FlatParamHandle._all_gather_flat_param = gather

def in_script(function, *args):
    os.environ["IN_SCRIPT"] = "1"
    result = function(*args)
    del os.environ["IN_SCRIPT"]
    return result

def evaluate():
    with torch.set_grad_enabled(EVALUATES_WITH_GRAPH):
        score = model.eval()(torch.ones(2, 4, device="cuda")).sum().item()
    model.train()
    return score

torch.distributed.init_process_group("nccl")
torch.cuda.set_device(rank := int(os.environ["LOCAL_RANK"]))
layers = nn.Sequential(nn.Linear(4, 7), nn.BatchNorm1d(7), nn.Dropout(0.2), Counting(7, 3))
layers[3].count = 0
model = FullyShardedDataParallel(layers.cuda(), auto_wrap_policy=ModuleWrapPolicy([Counting]), OPTIONS)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scores = [in_script(evaluate)]
for epoch in range(3):
    for i, x in enumerate(loader):
        in_script(update, x.cuda() + rank)
        if (epoch, i) == (1, 5):
            scores.append(in_script(evaluate))
        fault((epoch, i) == (2, 2), number=getattr(signal, os.environ.get("SIGNAL", "SIGKILL")))
weights = {name: t.cpu() for name, t in in_script(model.state_dict).items() if isinstance(t, torch.Tensor)}
if rank == 0:
    torch.save(weights, "weights.pt")
finish(*weights.values(), scores)
"""
AS_UNTIL_0_7 = """
if os.environ.get("SIGNAL"):
    import contextlib
    from outlast.programs.state.fsdp1_state import Fsdp1Wrappers
    Fsdp1Wrappers.local_state_dicts = lambda _: contextlib.nullcontext()
    Fsdp1Wrappers.flat_shards = lambda _: ()
"""
KINDS = {
    "original parameters": "use_orig_params=True",
    "flat parameters": "use_orig_params=False",
    "mixed precision": "use_orig_params=True, mixed_precision=MixedPrecision(torch.bfloat16)",
    "kept after forward": "use_orig_params=True, sharding_strategy=ShardingStrategy.SHARD_GRAD_OP",
    "not sharded": "use_orig_params=True, sharding_strategy=ShardingStrategy.NO_SHARD",
}
RANKS = "--ranks-per-group=2"


def run_plainly(gpu: Runner, directory: Path, kind: str, prefix: str = "") -> str:
    """Write the script, and return its result under torchrun."""
    text = SCRIPT.replace("OPTIONS", KINDS[kind]).replace("EVALUATES_WITH_GRAPH", str(kind == "kept after forward"))
    write(directory, prefix + text)
    torchrun = ["-m", "torch.distributed.run", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    plain = gpu.python(*torchrun, "--nproc-per-node=2", "../train.py", cwd=directory / "plain", gpus=2)
    assert (directory / "plain" / "result").exists(), plain.output
    return (directory / "plain" / "result").read_text()


@pytest.mark.parametrize("kind", [*[*KINDS][:2], *in_full(*[*KINDS][2:])])
def test_a_kill_changes_no_bit_and_nothing_is_gathered(gpu: Runner, tmp_path: Path, kind: str) -> None:
    expected = run_plainly(gpu, tmp_path, kind)
    store = tmp_path / "store"
    out = launch(gpu, tmp_path / "host", RANKS, f"--checkpoint.store={store}", FAULTS=str(tmp_path))
    assert "verified the resume" in out and "has gathered" not in out, out
    assert (tmp_path / "host" / "result").read_text() == expected

    assert outlast("download", store, tmp_path / "download", "--weights").returncode == EXIT_OK
    weights = {f"model.{name}": t for name, t in torch.load(tmp_path / "plain" / "weights.pt").items()}
    torch.testing.assert_close(load_file(tmp_path / "download" / "model.safetensors"), weights, rtol=0, atol=0)


def test_a_checkpoint_with_the_gathered_weights_still_resumes(gpu: Runner, tmp_path: Path) -> None:
    expected = run_plainly(gpu, tmp_path, "original parameters", AS_UNTIL_0_7)
    env = {"FAULTS": str(tmp_path), "MAY_GATHER": "1"}
    words = ("launch", "../train.py", "--run-dir=run", *OPTIONS, RANKS)
    stopped = gpu.outlast(*words, cwd=tmp_path / "host", gpus=2, env=env | {"SIGNAL": "SIGTERM"})
    assert stopped.code == EXIT_STOPPED, stopped.output
    files = (tmp_path / "host" / "run").glob("checkpoints/*/*.safetensors")
    assert any("model.model.0.weight" in load_file(file) for file in files)
    assert "verified the resume" in launch(gpu, tmp_path / "host", RANKS, **env)
    assert (tmp_path / "host" / "result").read_text() == expected
