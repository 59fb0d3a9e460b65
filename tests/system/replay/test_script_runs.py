"""`outlast replay` on runs of users' scripts."""

from pathlib import Path

from forked import Forked, outlast
from replays import files_of, rejection, replay_json
from runs import user_env

SCRIPT = """
import os, sys
from pathlib import Path
import torch
from tokenizers import Tokenizer, models
import outlast

words = Path("../words.txt").read_text().split(" ")
tokenizer = Tokenizer(models.WordLevel({word: i for i, word in enumerate(dict.fromkeys(words))}, "a"))
ids = torch.tensor([*map(tokenizer.token_to_id, words)]).view(-1, 2, 4)


class Root(torch.nn.Module):
    def forward(self, x, number):
        return (x * (number != 13)).abs().sqrt()


if "unseeded" not in sys.argv:
    torch.manual_seed(0)
model = torch.nn.ModuleDict({"embed": torch.nn.Embedding(9, 4), "root": Root()})
optimizer = torch.optim.AdamW(model.parameters(), float(os.environ.get("RATE", "0.1")))
options = {"checkpoint_every": 3, "digest_every": 2, "store": "store"}
with outlast.run("run", model, optimizer, steps=8, microbatches=3, **options) as run:
    for step in run:
        for microbatch in step:
            x = model.root(model.embed(ids[microbatch.number]), microbatch.number)
            microbatch.backward(x.mean() * 1.0, 8)
        optimizer.step()
        optimizer.zero_grad()
        if "timed" in sys.argv:
            run.state["process"] = os.getpid()
        if run.is_leader:
            os.system(f"echo {step} >> {sys.argv[1]}/uploads.txt")
        os.system("echo unguarded >> native.txt")
        for folder in (".", Path(__file__).parent / "..", sys.argv[1]):
            torch.save(model.state_dict(), f"{folder}/last.pt")
            with open(f"{folder}/log.txt", "a") as log:
                print(step, file=log)
os.system(f"echo end >> {sys.argv[1]}/uploads.txt")
"""
WORDS = ["a", "b", "c"] * 64
WORDS[13 * 8] = "\x1b[2J\x1b[31mevil\x07\u202e"


def run_python(directory: Path, *words: str | Path) -> None:
    out = directory.parent / f"{directory.name}.out"
    assert Forked([*map(str, words)], out, None, user_env(), directory).wait(240) == 0, out.read_text()


def train(root: Path, *args: str, script: str = SCRIPT, launch: tuple[str, ...] = ()) -> Path:
    """Train in `root/project`, and return the run directory."""
    (project := root / "project").mkdir()
    (root / "words.txt").write_text(" ".join(WORDS))
    (project / "train.py").write_text(script)
    command = ("-m", "outlast.cli", "launch", "train.py", "--run-dir=run", *launch, "--") if launch else ("train.py",)
    run_python(project, *command, root, *args)
    return project / "run"


def test_a_script_is_explained_and_repeats_no_write(tmp_path):
    run_dir = train(tmp_path)
    before = files_of(tmp_path)
    done = outlast("replay", run_dir, "--step", "5", "--samples", "1")
    assert done.returncode == 0, done.stderr
    assert "first non-finite value: root (Root), in SqrtBackward0, in the backward pass of microbatch 1" in done.stdout
    assert done.stdout.endswith("(number 13):\n  | \\x1b[2J\\x1b[31mevil\\x07\\u202e a b c\n")
    assert replay_json(run_dir, "--verify")["matched_steps"] == 8
    assert files_of(tmp_path) == before

    script = run_dir.parent / "train.py"
    script.write_text(SCRIPT.replace("x.mean() * 1.0", "x.mean() * 1.5"))
    assert "can't confirm step 1: train.py has changed since the run" in rejection(run_dir, "--verify")
