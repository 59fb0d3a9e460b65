"""A script with its own loop around a DeepSpeed engine is resumed with the bits that it has under torchrun."""

import importlib.util
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import in_full
from forked import OUTLAST, ForkServer, outlast
from safetensors.torch import load_file

from outlast.core.events import read_events
from outlast.errors import EXIT_OK, EXIT_REFUSED, EXIT_STOPPED
from outlast.launch.helpers.lighthouse import free_port
from tests.system.programs.loops.test_launch import OPTIONS, write

pytestmark = pytest.mark.skipif(not importlib.util.find_spec("deepspeed"), reason="needs deepspeed")

DEEPSPEED = ForkServer(("deepspeed", "accelerate"), {"DS_ACCELERATOR": "cpu"})
ENGINE = """
import json, deepspeed
sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # which would need a compiler
deepspeed.get_accelerator().is_fp16_supported = lambda: True  # it asks for a CPU on which that is fast
deepspeed.init_distributed("gloo")
rank = torch.distributed.get_rank()
config = json.loads(os.environ["CONFIG"])
model = nn.Sequential(nn.Linear(4, 64), nn.LayerNorm(64), nn.Dropout(0.2), nn.Linear(64, 64), nn.Linear(64, 3))
model[0].bias.requires_grad_(False)
groups = [{"params": [p for p in model.parameters() if p.requires_grad and p.dim() == dim]} for dim in (1, 2)]
optimizer = torch.optim.AdamW(groups, 0.01)

def loss_of(x):
    return engine((x + rank).to(model[0].weight.dtype)).float().square().mean()

@torch.no_grad()
def evaluate():
    return loss_of(torch.ones(2, 4)).item()

def finish_with(*values):
    with deepspeed.zero.GatheredParameters([*model.parameters()]):
        if rank == 0:
            torch.save({name: p.detach().clone() for name, p in model.named_parameters()}, "weights.pt")
        finish([p.tolist() for p in model.parameters()], engine.global_steps, engine.skipped_steps, *values)
"""
INITIALIZE = "engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)"
LOOPS = """
scores = [evaluate()]
for epoch in range(3):
    scores.append(evaluate())
    for i, x in enumerate(loader):
        for half in x.split(2):
            engine.backward(loss_of(half))
            engine.step()
        fault((epoch, i) == (1, 4))
    if epoch == 0:
        model[1].bias.requires_grad_(False)
finish_with(scores)
"""
BF16 = {"bf16": {"enabled": True}}
FP16 = {"fp16": {"enabled": True, "initial_scale_power": 17, "loss_scale_window": 3, "hysteresis": 1}}
OFFLOAD = {"offload_optimizer": {"device": "cpu"}}


def config_of(stage: int, options: dict[str, Any] = BF16, **zero: Any) -> str:
    buckets = {"reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000}
    config = {
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": 2,
        "gradient_clipping": 1.0,
        "zero_optimization": {"stage": stage, "stage3_param_persistence_threshold": 100, **buckets, **zero},
        "zero_force_ds_cpu_optimizer": False,
        "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 16, "warmup_max_lr": 0.01}},
    }
    return json.dumps(config | options)


def launch(directory: Path, config: str, *args: str, num_ranks: int = 2) -> tuple[int, str]:
    words = [*OUTLAST, "launch", "../train.py", "--run-dir=run", f"--ranks-per-group={num_ranks}", *OPTIONS, *args]
    return DEEPSPEED.run(directory / "host", words, FAULTS=str(directory), CONFIG=config)


def check_resume(directory: Path, text: str, config: str, *options: str, script_args: Sequence[str] = ()) -> None:
    """Check that a script which kills itself once ends as under torchrun."""
    write(directory, ENGINE + text)
    torchrun = ["-m", "torch.distributed.run", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    words = [*torchrun, "--nproc-per-node=2", "../train.py", *script_args]
    _, plain = DEEPSPEED.run(directory / "plain", words, CONFIG=config)
    assert (directory / "plain" / "result").exists(), plain
    code, out = launch(directory, config, *options, "--", *script_args)
    assert code == EXIT_OK and "verified the resume" in out and "warning:" not in out, out
    assert (directory / "host" / "result").read_text() == (directory / "plain" / "result").read_text()


CONFIGS = {
    "ZeRO 2, fp16": config_of(2, FP16),
    "ZeRO 3": config_of(3),
    "ZeRO 1": config_of(1),
    "ZeRO 2, offloaded": config_of(2, **OFFLOAD),
    "ZeRO 3, float32": config_of(3, {}),
    "ZeRO 3, fp16, offloaded": config_of(3, FP16, **OFFLOAD, offload_param={"device": "cpu"}),
}


@pytest.mark.parametrize("name", [*[*CONFIGS][:2], *in_full(*[*CONFIGS][2:])])
def test_a_kill_changes_no_bit(tmp_path: Path, name: str) -> None:
    check_resume(tmp_path, INITIALIZE + LOOPS, CONFIGS[name], f"--checkpoint.store={tmp_path / 'store'}")
    run_dir = tmp_path / "host" / "run"
    losses = [event["loss"] for event in read_events(run_dir) if event["kind"] == "commit"]
    assert 0.001 < losses[-1] < 1, "expected the loss without its scale"
    assert outlast("audit", run_dir).returncode == EXIT_OK
    # The model has 4,700 parameters, and the buffer for reductions has 100,000 elements.
    sizes = [
        t.numel()
        for file in run_dir.glob("checkpoints/*/*.safetensors")
        for t in load_file(file).values()
        if t.is_floating_point()
    ]
    assert max(sizes) < 5000

    assert outlast("download", tmp_path / "store", tmp_path / "download", "--weights").returncode == EXIT_OK
    downloaded = load_file(tmp_path / "download" / "model.safetensors")
    trained = torch.load(tmp_path / "plain" / "weights.pt")
    del trained["0.bias"]  # frozen
    torch.testing.assert_close(downloaded, {f"engine.module.{name}": t for name, t in trained.items()}, rtol=0, atol=0)


ACROSS_PASSES = """
def microbatch():
    engine.backward(loss_of(torch.randn(2, 4)))
    engine.step()

for i in range(18):
    microbatch(), microbatch(), microbatch()
    fault(i == 10)
finish_with()
"""


@pytest.mark.parametrize("stage", [3, *in_full(1, 2)])
def test_a_checkpoint_has_the_gradients_that_are_being_accumulated(tmp_path: Path, stage: int) -> None:
    """A pass has three microbatches and an update has two, so the checkpoint of step 7 follows the first of those."""
    options = BF16 | {"data_types": {"grad_accum_dtype": "fp32"}}
    check_resume(tmp_path, INITIALIZE + ACROSS_PASSES, config_of(stage, options), "--checkpoint.interval=7")


AS_IN_TUTORIAL = """
import argparse, multiprocessing
multiprocessing.set_start_method("fork")  # for the loader's workers
parser = argparse.ArgumentParser()
parser.add_argument("--local_rank", type=int, required=True)
args = parser.parse_args()
assert args.local_rank == rank
with deepspeed.zero.Init(config_dict_or_path=config):
    model = nn.Sequential(nn.Linear(4, 64), nn.Dropout(0.2), nn.Linear(64, 3))
config["optimizer"] = {"type": "Adam", "params": {"torch_adam": True}}
engine, _, loader, _ = deepspeed.initialize(
    args=args, model=model, model_parameters=model.parameters(), training_data=Noisy(48), config=config
)
for epoch in range(3):
    for i, x in enumerate(loader):
        engine.backward(loss_of(x))
        engine.step()
        fault((epoch, i) == (2, 3))
    sizes = [p.ds_numel for p in model.parameters()]
    for p in model.parameters():
        pass
finish_with()
"""


def test_a_script_for_deepspeeds_launcher_with_the_engines_own_loader_and_optimizer(tmp_path: Path) -> None:
    """That loader holds the generator of its pass, which the loop's header makes again."""
    check_resume(tmp_path, AS_IN_TUTORIAL, config_of(3), script_args=["--local_rank=${local_rank}"])


NATIVE_ADAM = """
optimizer = deepspeed.ops.adam.DeepSpeedCPUAdam(groups, 0.01)
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
for i in range(120):
    engine.backward(loss_of(torch.randn(2, 4)))
    engine.step()
    fault(i == 101)
finish_with(*engine.optimizer.fp32_partitioned_groups_flat)
"""


@pytest.mark.only_in_full
@pytest.mark.skipif(not (shutil.which("c++") and shutil.which("ninja")), reason="DeepSpeed compiles its optimizer")
def test_the_native_optimizer_for_offloading_keeps_its_rounding(tmp_path: Path) -> None:
    check_resume(tmp_path, NATIVE_ADAM, config_of(3, **OFFLOAD), "--checkpoint.interval=45")


@pytest.mark.parametrize("stage", [1, *in_full(3)])
def test_another_number_of_ranks_is_rejected(tmp_path: Path, stage: int) -> None:
    write(tmp_path, ENGINE + INITIALIZE + LOOPS.replace("(1, 4))", "(0, 2), number=signal.SIGTERM)"))
    code, out = launch(tmp_path, config_of(stage))
    assert code == EXIT_STOPPED, out
    changes = ("--allow-change=ranks", "--allow-change=parameters", "--allow-change=rank_state")
    code, out = launch(tmp_path, config_of(stage), *changes, num_ranks=1)
    assert code == EXIT_REFUSED and "sharded over 2 ranks, but this launch has 1" in out, out


def test_offloading_to_nvme_is_rejected(tmp_path: Path) -> None:
    # DeepSpeed would need libaio, so the config is changed once the engine exists.
    to_nvme = "\nengine.zero_offload_optimizer().device = 'nvme'\n"
    write(tmp_path, ENGINE + INITIALIZE + to_nvme + LOOPS)
    code, out = launch(tmp_path, config_of(3, **OFFLOAD), num_ranks=1)
    assert code == EXIT_REFUSED and 'offload_optimizer has the device "nvme"' in out, out
    assert not [event for event in read_events(tmp_path / "host" / "run") if event["kind"] == "commit"]


ACCELERATE = """
from accelerate import Accelerator, DeepSpeedPlugin
del config["scheduler"]
accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(hf_ds_config=config))
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 40)
loader = DataLoader(Noisy(48), 2, shuffle=True)
engine, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
for epoch in range(3):
    for i, x in enumerate(loader):
        with accelerator.accumulate(engine):
            accelerator.backward(loss_of(x))
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        fault((epoch, i) == (2, 3))
finish_with(scheduler.get_last_lr())
"""


@pytest.mark.parametrize("stage", [3, *in_full(2)])
def test_accelerates_plugin(tmp_path: Path, stage: int) -> None:
    check_resume(tmp_path, ACCELERATE, config_of(stage))
