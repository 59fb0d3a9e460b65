"""Tests that chat models are prompted with their training template, and that only the answer is returned."""

import json
from pathlib import Path

import pytest
import torch
from cases import in_release
from tiny_runs import tiny_config, tiny_trainer, trained
from tokenizer_builders import END, TURN, tokenizer_folder, tokenizer_json
from torch import Tensor, nn

from outlast.errors import UserError
from outlast.trainer.commands.sample import RunModel, sample_command
from outlast.trainer.corpus import prepare

CHAT = [{"role": "user", "content": "Tea?"}, {"role": "assistant", "content": "Yes."}]
CHATML = (
    "{% if strftime_now is defined %}{{ strftime_now('%d.%m.%y') }}{% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
NAMES = "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
SIGNS = "{% for m in messages %}[{{ m.role }}] {{ m.content }}##\n{% endfor %}"
LINES = "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"


class ScriptedModel(nn.Module):
    """Generates a fixed sequence of tokens and records its inputs."""

    def __init__(self, ids: list[int]) -> None:
        super().__init__()
        self.unused = nn.Parameter(torch.zeros(()))
        self.ids = ids
        self.seen: list[list[int]] = []

    def forward(self, tokens: Tensor) -> Tensor:
        """Return logits, `[1, 1, V]`."""
        self.seen.append(tokens[0].tolist())
        return nn.functional.one_hot(torch.tensor([[self.ids[len(self.seen) - 1]]]), 320).float()


def prepare_chat_corpus(template: str, directory: Path) -> Path:
    """Prepare a corpus of one chat with a non-default date."""
    settings = {"eos_token": "<|endoftext|>", "chat_template": template}
    tokenizer_dir = tokenizer_folder(
        directory / "words", tokenizer_json("<|im_start|>", "<|im_end|>"), tokenizer_config=settings
    )
    (directory / "chats.jsonl").write_text(json.dumps({"messages": CHAT}) + "\n")
    prepare([directory / "chats.jsonl"], directory / "corpus", tokenizer_dir, date="2026-03-01")
    return directory / "corpus"


@pytest.mark.parametrize(
    ("template", "mixed", "prompt", "generated"),
    [
        (CHATML, False, [*b"01.03.26", 257, *b"user\nMilk?", TURN, *b"\n", 257, *b"assistant\n"], [*b"No.", TURN]),
        *in_release(
            (NAMES, True, [*b"user: Milk?", END, *b"assistant:"], [*b" No.", END]),
            (SIGNS, False, [*b"[user] Milk?##\n[assistant]"], [*b" No.##\n[user] Tea?"]),
            (LINES, False, [*b"user: Milk?\nassistant:"], [*b" No.\nuser: Tea?"]),
        ),
    ],
)
def test_prompt_uses_the_training_template_and_date(
    template: str, mixed: bool, prompt: list[int], generated: list[int], tmp_path: Path
) -> None:
    data = {"path": str(prepare_chat_corpus(template, tmp_path))}
    if mixed:
        (tmp_path / "text").write_text("Tea and milk. " * 50)
        prepare([tmp_path / "text"], tmp_path / "texts", tmp_path / "words" / "tokenizer.json")
        data = {"path": "", "mix": [f"{tmp_path / 'texts'}=1", f"{tmp_path / 'corpus'}=1"]}
    tiny_trainer(tiny_config(tmp_path / "run", data=data, training={"seq_len": 64}))._outlast_engine.write_config()
    run = RunModel(tmp_path / "run", trained=False)
    run.model = model = ScriptedModel(generated)
    assert run.answer("Milk?", len(generated), temperature=0) == "No."
    assert model.seen[0] == prompt
    model.ids, model.seen = [*generated, *[0] * 99], []
    run.answer("Milk?", 60, temperature=0)
    assert len(model.seen) == (len(generated) if generated[-1] in (TURN, END) else 60), (
        "generation ends at a stop token"
    )


def test_sample_command_supports_chat(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = {"path": str(prepare_chat_corpus(CHATML, tmp_path))}
    trained(tiny_config(tmp_path / "run", data=data, training={"steps": 1, "seq_len": 64}))
    capsys.readouterr()
    assert sample_command([str(tmp_path / "run"), "--prompt", "Milk?", "--tokens", "3"]) == 0
    out, hint = capsys.readouterr()
    assert out.startswith("Milk?") and "--chat QUESTION" in hint and hint.count("\n") == 1
    assert sample_command([str(tmp_path / "run"), "--chat", "Milk?", "--tokens", "3"]) == 0
    out, hint = capsys.readouterr()
    assert "Milk?" not in out and not hint
    with pytest.raises(UserError, match="the question is empty"):
        sample_command([str(tmp_path / "run"), "--chat", ""])


def test_chat_without_a_template_is_rejected(tmp_path: Path) -> None:
    tiny_trainer(tiny_config(tmp_path))._outlast_engine.write_config()
    with pytest.raises(UserError, match=r"no chat template, .*; use --prompt to continue plain text"):
        RunModel(tmp_path, trained=False).answer("Milk?", 3)
