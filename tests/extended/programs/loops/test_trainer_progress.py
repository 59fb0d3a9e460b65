"""The epoch and the total of a trainer that runs as an unchanged loop, compared with the steps that it then makes."""

from pathlib import Path

import pytest

from tests.system.programs.loops.test_progress import train

TRANSFORMERS = """
import transformers
class Model(nn.Linear):
    def forward(self, x): return {{"loss": super().forward(x).square().mean()}}
model = Model(4, 1)
args = transformers.TrainingArguments(
    "out", per_device_train_batch_size=2, gradient_accumulation_steps=3, save_strategy="no", use_cpu=True, {limit}
)
transformers.Trainer(model, args, train_dataset=[{{"x": x}} for x in torch.randn(16, 4)]).train()
"""
LIGHTNING = """
import lightning
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(4, 1)
    def training_step(self, x): return self.layer(x).square().mean()
    def configure_optimizers(self): return torch.optim.SGD(self.parameters(), lr=0.01)
model = Model()
options = dict(accelerator="cpu", logger=False, enable_checkpointing=False, enable_progress_bar=False)
lightning.Trainer(accumulate_grad_batches=3, {limit}, **options).fit(model, loader)
"""


@pytest.mark.parametrize(
    ("script", "limit", "steps", "epochs"),
    [
        (TRANSFORMERS, "num_train_epochs=3", 9, 3),
        (TRANSFORMERS, "max_steps=7", 7, 3),
        (LIGHTNING, "max_epochs=3", 9, 3),
        (LIGHTNING, "max_steps=7", 7, 0),
    ],
    ids=["transformers epochs", "transformers steps", "lightning epochs", "lightning steps"],
)
def test_the_total_is_right_from_the_first_step(
    tmp_path: Path, script: str, limit: str, steps: int, epochs: int
) -> None:
    commits = train(tmp_path, script.format(limit=limit))
    expected = [(step, steps, (step + 2) // 3, epochs) for step in range(1, steps + 1)]
    assert [(c["step"], c["expected_steps"], c["epoch"], c["epochs"]) for c in commits] == expected
