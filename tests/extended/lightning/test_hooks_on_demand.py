"""A model that registers its hooks in its first forward pass, as transformers' do, has each of them once."""

import os
import signal

import lightning as L
import pytest
import torch
import transformers
from torch.utils.data import DataLoader

from outlast.lightning import survive


class Probe(L.LightningModule):
    def __init__(self, stop):
        super().__init__()
        torch.manual_seed(0)
        sizes = {
            "vocab_size": 20,
            "hidden_size": 16,
            "intermediate_size": 16,
            "num_hidden_layers": 2,
            "num_attention_heads": 2,
        }
        self.llama = transformers.LlamaModel(transformers.LlamaConfig(**sizes))
        self.should_stop = lambda: self.global_step == stop

    def training_step(self, tokens):
        _, first, last = self.llama(tokens, output_hidden_states=True).hidden_states
        return (first + last - 1).square().mean()

    def on_train_batch_end(self, *_):
        if self.should_stop():
            os.kill(os.getpid(), signal.SIGTERM)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def fit(folder, accumulation, wrap=survive, stop=None):
    module = Probe(stop)
    trainer = L.Trainer(
        default_root_dir=folder,
        accelerator="cpu",
        max_steps=4,
        accumulate_grad_batches=accumulation,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    wrap(trainer).fit(module, DataLoader(torch.randint(20, (24, 4)), 2))
    return module.state_dict()


@pytest.mark.parametrize("accumulation", [1, 3])
def test_hidden_states_are_those_of_plain_lightning_through_a_restart(tmp_path, capsys, accumulation):
    undisturbed = fit(tmp_path / "undisturbed", accumulation)
    torch.testing.assert_close(undisturbed, fit(tmp_path / "plain", accumulation, wrap=lambda trainer: trainer))
    with pytest.raises(SystemExit):
        fit(tmp_path / "resumed", accumulation, stop=2)
    torch.testing.assert_close(fit(tmp_path / "resumed", accumulation), undisturbed, rtol=0, atol=0)
    out = capsys.readouterr().out
    assert "resumed from step 2" in out and "warning" not in out
