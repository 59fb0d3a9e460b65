"""A restart is a first start for `outlast.run` and the trainers too."""

from pathlib import Path

import pytest
from file_scripts.contents import Contents
from file_scripts.scenarios import Scenario
from forked import FRAMEWORKS

PORTED = """
    import outlast

    group = os.environ.get("REPLICA_GROUP_ID", "0")
    os.makedirs("out", exist_ok=True)
    for path in Path("out").iterdir():
        path.unlink(missing_ok=True)
    torch.save(model.state_dict(), "best.pt")
    open("log.txt", "w").close()
    loader = torch.utils.data.DataLoader(torch.randn(48, 2), 2)
    with outlast.run("run", model, optimizer, data=loader, steps=12, microbatches=2) as run:
        for step in run:
            for x in step:
                model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            if run.is_leader:
                append("log.txt", int(step))
                if step == 2:
                    torch.save(model.state_dict(), "best.pt")
                    Path("out/sample.txt").write_text("2")
            at(f"g{group}-{int(step)}")
"""
REFUSAL = """
    assert not os.path.exists("out"), "the output directory exists"
    rows = torch.randn(48, 2)
"""
TRANSFORMERS = """
    import transformers

    class Line(torch.nn.Linear):
        def forward(self, x, labels=None):
            return {"loss": super().forward(x).square().mean()}

    class Log(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            append("out/log.txt", state.global_step)
            at(state.global_step)

    args = transformers.TrainingArguments(
        "out", max_steps=12, per_device_train_batch_size=4, use_cpu=True, report_to=[], save_steps=3, save_total_limit=2
    )
    trainer = transformers.Trainer(Line(2, 1), args, train_dataset=[{"x": row} for row in rows], callbacks=[Log()])
    trainer.train()
    trainer.save_model("out/final")
"""
LIGHTNING = """
    import lightning
    from lightning.pytorch.loggers import CSVLogger

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.line = model

        def training_step(self, x):
            loss = self.line(x).square().mean()
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return optimizer

        def on_train_batch_end(self, *_):
            append("out/log.txt", self.global_step)
            at(self.global_step)

    trainer = lightning.Trainer(
        max_epochs=4, logger=CSVLogger("out"), accelerator="cpu", log_every_n_steps=1, enable_progress_bar=False
    )
    trainer.fit(Module(), torch.utils.data.DataLoader(rows[:12], 4))
"""


@pytest.mark.parametrize("victims", [["g1-6"], ["g0-6", "g1-6"]], ids=["one group", "both groups"])
def test_the_top_of_a_restarted_group_spoils_no_result(tmp_path: Path, victims: list[str]) -> None:
    reference = Scenario(tmp_path / "reference", PORTED)
    expected = reference.finish(reference.start("--groups=2"))
    assert expected["log.txt"].count("\n") == 12 and "out/sample.txt" in expected
    scenario = Scenario(tmp_path / "faulty", PORTED)
    for point in victims:
        scenario.kill_at(point)
    # No step is made until the group is back, so that its top runs while the run is unfinished.
    scenario.assert_equal(
        scenario.finish(scenario.start("--groups=2", "--fault-tolerance.min-replica-size=2")), expected
    )
    assert "restart" in scenario.output


@pytest.mark.parametrize("disk", ["same disk", "empty disk"])
@pytest.mark.parametrize("script", [TRANSFORMERS, LIGHTNING], ids=["transformers", "lightning"])
def test_a_trainer_leaves_the_files_of_a_run_without_faults(tmp_path: Path, script: str, disk: str) -> None:
    reference = Scenario(tmp_path / "reference", REFUSAL + script, has_store=True, server=FRAMEWORKS)
    expected = _comparable(reference.finish())
    assert expected["out/log.txt"].split() == [*map(str, range(1, 13))]
    scenario = Scenario(tmp_path / "faulty", REFUSAL + script, has_store=True, server=FRAMEWORKS)
    if disk == "same disk":
        scenario.kill_at(7)
    else:
        scenario.interrupt_at(7, stored_step=4)
        scenario.disk = scenario.new_disk()
    scenario.assert_equal(_comparable(scenario.finish()), expected)
    scenario.assert_equal(_comparable(scenario.download()), _comparable(reference.download()))


def _comparable(files: Contents) -> Contents:
    """Return the logs and the weights, and only the names of the other files, which have times and paths."""
    return {name: text if name.endswith((".txt", ".csv", ".safetensors")) else "" for name, text in files.items()}
