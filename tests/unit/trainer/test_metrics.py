"""Metric reporting. A backend can't stop a run, delay it, or change its results."""

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from tiny_runs import events_of, tiny_config, tiny_trainer, trained

from outlast.core.store.run_id import read_run_id, share_run_id
from outlast.errors import ConfigError
from outlast.trainer.backends import Backend, Backends
from outlast.trainer.config import Metrics, check_config
from outlast.trainer.corpus import prepare
from outlast.trainer.models import flops_per_token
from outlast.utils.default_env import default_env_vars


class Recorder(Backend):
    """Appends the scalars that it receives to a file."""

    def __init__(self, run_dir: Path, config: Metrics) -> None:
        self.file = run_dir / "scalars.jsonl"

    def scalars(self, step: int, values: Mapping[str, float]) -> None:
        with self.file.open("a") as f:
            f.write(json.dumps({"step": step, **values}) + "\n")


def test_mfu_counts_all_computed_tokens(tmp_path: Path):
    """This includes fine-tuning, where few tokens are targets."""
    rows = "".join(json.dumps({"prompt": "a" * i, "completion": "b"}) + "\n" for i in range(12))
    (tmp_path / "rows.jsonl").write_text(rows)
    prepare([tmp_path / "rows.jsonl"], tmp_path / "corpus")
    metrics = {"backends": (f"{__name__}:Recorder",), "peak_tflops": 0.5, "log_freq": 1}
    config = tiny_config(tmp_path / "run", data={"path": str(tmp_path / "corpus")}, metrics=metrics)
    flops = flops_per_token(trained(config).model, 16)
    for line in (tmp_path / "run" / "scalars.jsonl").read_text().splitlines():
        recorded = json.loads(line)
        counted = events_of(config, "commit")[recorded["step"] - 1]["tokens"]
        assert counted < 8 * 16 / 2
        assert recorded["mfu"] * 0.5e12 / flops == pytest.approx(recorded["tokens_per_second"] * 8 * 16 / counted)


@pytest.mark.parametrize("case", ["new", "given", "earlier", "outage"])
def test_hosts_of_a_store_log_to_one_wandb_run(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "wandb", wandb := MagicMock())
    monkeypatch.delenv("WANDB_RUN_ID", raising=False)
    store, hosts = tmp_path / "store", [tmp_path / "a", tmp_path / "b"]
    for host in hosts:
        (host / "wandb").mkdir(parents=True)
        share_run_id(str(store), host)
    if case == "earlier":  # the run began without a store, or in an earlier version
        (hosts[0] / "wandb/id").write_text(case)
    elif case == "outage":
        (store / "tracker_ids").touch()
    for host in (*hosts, *hosts):
        with default_env_vars(**({"WANDB_RUN_ID": case} if case == "given" and host is hosts[0] else {})):
            backends = Backends(Metrics(enable_wandb=True, enable_tensorboard=False), host, str(store))
            backends.scalars(1, {})
            backends.close()
    expected = case if case in ("given", "earlier") else read_run_id(hosts[0])
    assert [call.kwargs["id"] for call in wandb.init.call_args_list] == [expected] * 4


def test_enabling_wandb_requires_the_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "wandb", None)  # makes the import fail
    with pytest.raises(ConfigError, match=r"pip install wandb"):
        tiny_config(tmp_path, metrics={"enable_wandb": True})
    check_config(tiny_config(tmp_path))


def test_a_class_that_is_not_a_backend_is_rejected(tmp_path: Path):
    with pytest.raises(ConfigError, match=r"metrics.backends = .* isn't a subclass of .*backends.Backend"):
        tiny_trainer(tiny_config(tmp_path, metrics={"backends": ("outlast.trainer:Trainer",)}))
