"""With `--data-parallel 1` a trainer has the bits of the plain script, and with 2 those of DDP on the same shares."""

from collections.abc import Callable, Iterator
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch
from cases import in_full
from ddp_programs import train
from forked import FRAMEWORKS, ForkServer
from paths import PROGRAMS_DIR

from outlast.errors import EXIT_OK
from outlast.utils.batch_multiplier import DATA_PARALLEL

pytestmark = pytest.mark.filterwarnings("ignore")
SCRIPT = PROGRAMS_DIR / "ddp_programs.py"
CHECKPOINTED = ("hf-checkpointed", "lightning-checkpointed")
CASES = (
    *(f"{name}-{words}" for name in ("hf", "lightning") for words in ("sgd-short", "bf16", "halved", "fp16")),
    *("hf-t5-sgd", "hf-mean-sgd", "hf-counts-sgd", "hf-step-sgd", "hf-local-sgd", "hf-unscaled-fp16", "hf-lora"),
    *("hf-sft-sgd", "hf-dpo-sgd", "lightning-clamps-sgd"),
)
ON_RANKS = ("hf-fsdp-sgd-short", "lightning-devices-single", "lightning-devices-sgd-short")
Ddp = Callable[[str], dict[str, Any]]


@pytest.fixture(scope="module")
def server() -> Iterator[ForkServer]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        yield FRAMEWORKS


@pytest.fixture(scope="module")
def ddp(server: ForkServer, tmp_path_factory: pytest.TempPathFactory) -> Ddp:
    """Return a function that returns a case's outcome under DDP. Cases that are selected together share a job."""

    @cache
    def run(cases: tuple[str, ...]) -> Path:
        torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
        code, text = server.run(directory := tmp_path_factory.mktemp("ddp"), [*torchrun, SCRIPT, "ddp", *cases])
        assert code == EXIT_OK, text[-5000:]
        return directory

    def outcome(case: str) -> dict[str, Any]:
        cases = next((each for each in (CHECKPOINTED, CASES) if case in each), (case,))
        return torch.load(run(cases) / f"{case}.pt")

    return outcome


def in_one_process(case: str, ranks: int, directory: Path, **options: Any) -> dict[str, Any]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(DATA_PARALLEL, str(ranks))
        survive = import_module(f"outlast.{case.split('-')[0]}").survive
        return train(case, directory, partial(survive, exact=False, **options))


def assert_equal(found: dict[str, Any], expected: dict[str, Any], tolerance: float = 0.0) -> None:
    for key in ("norms", "weights", "losses"):
        allowed = max(tolerance, 1e-6 * (key == "losses"))  # DDP adds those in another order
        torch.testing.assert_close(found[key], expected[key], rtol=allowed, atol=allowed, equal_nan=key == "norms")


@pytest.mark.parametrize("case", [*CHECKPOINTED, *in_full(*CASES, "hf-step-edits", "lightning-manual")])
def test_one_share_has_the_bits_of_the_plain_script(case: str, tmp_path: Path, capfd: Any) -> None:
    assert_equal(in_one_process(case, 1, tmp_path), train(case, tmp_path / "plain"))
    out = capfd.readouterr().out
    assert "warning:" not in out and out.count("returns a mean loss") == ("t5" in case)


@pytest.mark.parametrize("case", [*CHECKPOINTED, *in_full(*CASES)])
def test_two_shares_have_the_bits_of_ddp(case: str, ddp: Ddp, tmp_path: Path) -> None:
    assert_equal(in_one_process(case, 2, tmp_path), expected := ddp(case))
    assert ("fp16" in case) != torch.tensor(expected["norms"]).isfinite().all()
