"""Operations without a deterministic kernel, and torch's settings during and after a run, on a simulated GPU."""

import pytest
import torch
from cases import in_full
from forked import EXACT
from paths import ROOT
from runs import settings
from torch import nn

import outlast
from outlast.audit import audit
from outlast.core.events import read_events
from outlast.errors import EXIT_REFUSED
from outlast.trainer import Trainer
from tests.system.gpu.test_determinism import OPERATION, nondeterministic_loss, train, train_with


def test_a_run_that_allows_all_kernels_is_not_warned_but_audited_as_such(gpu, tmp_path):
    result = gpu.call(train_with, {"deterministic": False}, cwd=tmp_path)
    assert result.value == 6 and "deterministic" not in result.output
    assert "no: deterministic kernels are turned off" in gpu.outlast("audit", "run", cwd=tmp_path).output


def train_on_an_iterator():
    model, batches = nn.Conv1d(3, 2, 1).cuda(), iter(torch.randn(9, 4, 3, 5).cuda())
    with outlast.run("run", model, steps=3) as run:
        for step in run:
            for _ in step:
                nondeterministic_loss(model(next(batches))).backward()


def test_a_microbatch_with_other_data_each_time_is_still_rejected(gpu, tmp_path):
    result = gpu.call(train_on_an_iterator, cwd=tmp_path)
    assert result.code == EXIT_REFUSED and "was computed twice" in result.output


class NoisyTrainer(Trainer):
    def loss(self, batch):
        return nondeterministic_loss(self.model(batch[:, :-1]).transpose(1, 2)), 1


def launch(gpu, tmp_path, *args):
    """Run `outlast launch`, so that its processes can import this module."""
    env = {"PYTHONPATH": f"{gpu.environment()['PYTHONPATH']}:{ROOT}"}
    return gpu.outlast("launch", *args, "--run-dir=run", "--page=off", cwd=tmp_path, gpus=4, env=env)


def launch_script(gpu, tmp_path, arguments, *flags):
    (script := tmp_path / "train.py").write_text(
        f"import outlast\nfrom {train.__module__} import train\ntrain({arguments})\n"
    )
    return launch(gpu, tmp_path, script, *EXACT, *flags)


@pytest.mark.parametrize(
    ("arguments", "flags"),
    [
        ("first_step=1", ["--groups=2"]),
        *in_full(
            ("first_step=4", ["--groups=3"]),
            ("first_step=4", ["--groups=2", "--ranks-per-group=2"]),
            ("first_step=35, in_update=True", ["--groups=2"]),
        ),
    ],
)
def test_groups_stay_equal_and_blame_no_host(gpu, tmp_path, arguments, flags):
    result = launch_script(gpu, tmp_path, f"{arguments}, steps=40, recheck=1.0", *flags, "--chaos=kill g1 at step 8")
    assert result.code == 0 and result.output.count(OPERATION) == 1, result.output
    events = read_events(tmp_path / "run")
    report = audit(events)
    assert report.finished and report.nondeterminism == OPERATION
    ends_equal = len({e["sha256"] for e in events if e["kind"] == "digest" and e["step"] == 40}) == 1
    if "in_update" in arguments:  # the states may differ after such an update, until one group has healed
        assert all(text.startswith("digest after step") for text in report.broken)
        assert ends_equal or any(event["kind"] == "heal" and event["step"] == 40 for event in events)
    else:
        assert ends_equal and not report.broken
    assert not {"wrong", "undo", "refused"} & {event["kind"] for event in events}
    assert not any(event.get("checked") for event in events if event["kind"] == "commit" and event["step"] > 36)


def test_the_flag_is_a_request_and_a_stored_default_is_not(gpu, tmp_path):
    assert launch_script(gpu, tmp_path, "", "--groups=1", "--training.deterministic").code == EXIT_REFUSED
    (config := tmp_path / "stored.toml").write_text("[training]\ndeterministic = true\n")
    assert launch_script(gpu, tmp_path, "", "--groups=1", f"--config={config}").code == 0


def test_the_built_in_trainer_continues_too(gpu, tmp_path):
    flags = settings(training__steps=12, fault_tolerance__recheck=1.0, job__trainer=f"{__name__}:NoisyTrainer")
    result = launch(gpu, tmp_path, "--groups=2", *flags)
    assert result.code == 0 and result.output.count(OPERATION) == 1, result.output
    report = audit(read_events(tmp_path / "run"))
    assert report.finished and report.digests_equal and not report.broken and report.nondeterminism == OPERATION
