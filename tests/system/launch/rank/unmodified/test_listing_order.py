"""A launched script's directory listings have the first start's order, which is that of plain `python`."""

import json
import os
import random
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from cases import in_release
from forked import TORCH, outlast
from runs import Shell, eventually

from outlast.core.run_dir.own_files import parts_of_store

PRELUDE = """
import glob, json, os, pickle, signal, sys, time, torch
from os import listdir
from pathlib import Path

DATA = os.environ["DATA"]

def relative(paths):
    return [os.path.relpath(path, DATA) for path in paths]

def list_in_all_ways():
    class Accessor:
        list = os.listdir
    descriptor = os.open(f"{DATA}/train", os.O_RDONLY)
    with os.scandir(f"{DATA}/val") as entries:
        first = next(entries).name
    return [
        first,
        Accessor().list(path=DATA),
        pickle.loads(pickle.dumps(listdir))(f"{DATA}/val"),
        [name.decode() for name in os.listdir(f"{DATA}/train".encode())],
        os.listdir(descriptor),
        [entry.name for entry in os.scandir(descriptor) if entry.is_file()],
        relative(glob.glob(f"{DATA}/*/*.txt")),
        relative(Path(DATA, "train").iterdir()),
        relative(Path(DATA).glob("[tv]*/*")),
        [files for _, _, files in os.walk(f"{DATA}/train")],
        [files for _, _, files in Path(DATA, "train").walk()],
        relative(Path(DATA, "train").rglob("*.txt")),
    ]

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return 4
    def __getitem__(self, index):  # the directories of `epoch` are first listed during training
        names = os.listdir(f"{DATA}/epoch/{index // 2}") + os.listdir(f"{DATA}/train")
        return torch.tensor([float(name.removeprefix("sample").removesuffix(".txt")) / 10 for name in names])

def begin():
    print("LISTED", json.dumps(list_in_all_ways()) + "\\n", end="", flush=True)
    torch.manual_seed(0)
    model = torch.nn.Linear(16, 1)
    context = os.environ.get("WORKERS")
    loader = torch.utils.data.DataLoader(Samples(), 2, num_workers=int(bool(context)), multiprocessing_context=context)
    return model, torch.optim.SGD(model.parameters(), 0.01), loader

def reached(step):
    if os.environ.get("PAUSE_AT") == str(step):
        print("PAUSED", flush=True)
        while not os.path.exists("continue"):
            time.sleep(0.02)
"""
OWN_LOOP = """
if __name__ == "__main__":
    model, optimizer, loader = begin()
    for epoch in range(3):
        for x in loader:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            time.sleep(0.05 * ("PAUSE_AT" in os.environ))
        reached(epoch)
    print("WEIGHTS", json.dumps(model.weight.tolist()))
"""
RUN = """
import outlast
model, optimizer, loader = begin()
with outlast.run("run", model, optimizer, data=loader, steps=4) as run:
    for step in run:
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


@pytest.fixture
def hosts_data() -> Iterator[list[Path]]:
    """Return two copies of a dataset, in which directories with the same names all have different orders."""
    root = Path(tempfile.mkdtemp(dir="/dev/shm"))  # which lists files by their age
    rng = random.Random(0)
    copies = [root / "first", root / "second"]
    for copy in copies:
        for directory in rng.sample(["train", "val", "epoch/0", "epoch/1"], 4):
            (copy / directory).mkdir(parents=True)
            first = 8 if "epoch" in directory else 0
            for number in rng.sample(range(first, first + 8), 8):
                (copy / directory / f"sample{number}.txt").touch()
    assert os.listdir(copies[0] / "train") != os.listdir(copies[1] / "train")
    yield copies
    shutil.rmtree(root)


def host(directory: Path, program: str) -> Path:
    directory.mkdir()
    (directory / "train.py").write_text(PRELUDE + program)
    return directory


def said(output: str, word: str) -> list[object]:
    decoder = json.JSONDecoder()
    return [decoder.raw_decode(part)[0] for part in output.split(f"{word} ")[1:]]


@pytest.mark.parametrize("workers", ["fork", *in_release("", "spawn")])
def test_a_new_host_continues_with_the_first_hosts_orders(tmp_path: Path, hosts_data: list[Path], workers: str) -> None:
    first, second = map(str, hosts_data)
    env = {"WORKERS": workers} if workers else {}
    code, plain = TORCH.run(host(tmp_path / "plain", OWN_LOOP), [tmp_path / "plain/train.py"], DATA=first, **env)
    assert code == 0, plain

    command = f"launch train.py --page off --data-parallel 1 --checkpoint.store {tmp_path}/store"
    stopped = Shell(
        tmp_path / "a.log", f"outlast {command}", host(tmp_path / "a", OWN_LOOP), env | {"DATA": first, "PAUSE_AT": "0"}
    )
    eventually(lambda: "PAUSED" in stopped.output(), "the end of the first epoch")
    os.kill(stopped.pid, 15)
    eventually(lambda: "SIGTERM" in stopped.output(), "the stop")
    (tmp_path / "a/continue").touch()
    assert stopped.end() == 143, stopped.output()

    Path(second, "train/.outlast-aside-0").mkdir()
    resumed = outlast(*command.split(), cwd=host(tmp_path / "b", OWN_LOOP), DATA=second, **env)
    output = resumed.stdout + resumed.stderr
    assert resumed.returncode == 0, output
    assert said(stopped.output(), "LISTED")[0] == said(output, "LISTED")[0] == said(plain, "LISTED")[0]
    assert said(output, "WEIGHTS") == said(plain, "WEIGHTS")
    assert "warning" not in output

    # The record has a line for each of the dataset's directories, and none for a library's or outlast's.
    record = (tmp_path / "store/startup/listings/lasting.jsonl").read_text()
    assert len(record.split("\n\n")) == 6
    assert "sample" not in record
    assert parts_of_store(["startup/listings/lasting.jsonl"], [], is_semi_sync=False)
