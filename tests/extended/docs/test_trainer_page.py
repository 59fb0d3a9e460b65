"""Runs the commands of docs/guides/trainer.md and docs/reference/frameworks.md with a small corpus and model."""

from pathlib import Path

import pytest
from manual import code_block, command

from outlast.audit import audit
from outlast.core.events import read_events
from tests.system.docs.test_trainer_page import SMALL_RUN_FLAGS, run, write_texts


def test_reference_prepares_text_and_chats(tmp_path: Path) -> None:
    write_texts(tmp_path)
    (tmp_path / "chats.jsonl").write_text(code_block("trainer", '"messages"').splitlines()[-1])
    commands = code_block("frameworks", "--vocab-size") + code_block("frameworks", "chat_template.jinja")
    for line in commands.splitlines():
        run(line, tmp_path)
    assert (tmp_path / "chats").is_dir()


def test_reference_launches_its_subclass(tmp_path: Path) -> None:
    write_texts(tmp_path)
    run(command("frameworks", "--vocab-size"), tmp_path)
    assert "step 4/4" in run(command("frameworks", "--trainer"), tmp_path, f"{SMALL_RUN_FLAGS} --data.path=corpus")


@pytest.mark.parametrize("marker", ["llama3_debug", "llama3_ft_debug", "llama3_diloco_debug", "local_sgd"])
def test_first_commands_need_no_preparation(tmp_path: Path, marker: str) -> None:
    run(command("trainer", marker), tmp_path, f"{SMALL_RUN_FLAGS} --training.steps=10")
    (run_dir,) = tmp_path.glob("runs/llama3_*")
    assert audit(read_events(run_dir)).finished
