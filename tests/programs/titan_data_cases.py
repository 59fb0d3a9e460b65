"""Comparisons of outlast's batches with those of torchtitan's own loaders, in a process that has torchtitan.

`python titan_data_cases.py CASE…` runs the named functions, and writes each one's failure, or "", to results.json.
"""

import copy
import faulthandler
import itertools
import json
import multiprocessing
import pickle
import random
import shutil
import sys
import time
import traceback
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from unittest import TestCase, mock

import titan_configs
import torch
from titan_jobs import write_assets

from outlast.config import FaultToleranceSettings, Settings
from outlast.config.context.launch_context import launch_context
from outlast.config.context.rank_plan import RankPlan
from outlast.core.replication.protocol.division.assignment import assign_microbatches
from outlast.errors import ConfigError, DataError
from outlast.examples.titan.cpu import IS_03
from outlast.frameworks.interface import IntegrationRun
from outlast.programs.data.batch_contents import hash_batch
from outlast.programs.state.fingerprint.entries import FingerprintEntries
from outlast.titan import internals
from outlast.titan.data import TrainingData
from outlast.titan.data_feeds import RoundFeed, StepFeed
from outlast.titan.data_layout import RoundLayout
from outlast.titan.data_loaders import TrainerLoaders
from outlast.titan.data_stream import pack_state

if IS_03:
    from torchtitan.components.dataloader import BaseDataLoader
    from torchtitan.hf_datasets import text_datasets
else:
    from torchtitan.components import data as grain_data
    from torchtitan.components.data.loader import BaseDataLoader

TEXT = "tests/assets/c4_test"
raises = TestCase().assertRaisesRegex  # the newer torchtitan's environment has no pytest


class RandomLoader(BaseDataLoader):
    """A custom loader whose state holds an object that only pickle can save."""

    @dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        seed: int | None = 0

    def __init__(self, config, *, dp_rank, **_):
        self.rng = random.Random(None if config.seed is None else config.seed + dp_rank)

    def __iter__(self):
        while True:
            yield torch.tensor([self.rng.randrange(10**9)])

    def state_dict(self):
        return {"rng": pickle.dumps(self.rng)}

    def load_state_dict(self, state):
        self.rng = pickle.loads(state["rng"])  # noqa: S301


def loader_config(kind):
    """Return a config of torchtitan's for a kind of data."""
    config = titan_configs.tiny("llama-stream" if "stream" in kind else "llama").dataloader
    if "custom" in kind:
        return RandomLoader.Config()
    if IS_03:
        chat = {
            "dataset_path": "json",
            "load_dataset_kwargs": {"data_files": f"{TEXT}/data.json", "split": "train"},
            "sample_processor": as_messages,
        }
        if "chat" in kind:
            config = text_datasets.ChatDataLoader.Config(**chat)
        if "mix" in kind:
            sources = [text_datasets.HFDataSource(), text_datasets.HFDataSource(dataset="c4", dataset_path=TEXT)]
            return text_datasets.InterleavedHuggingFaceTextDataLoader.Config(sources=sources)
        return replace(config, num_workers=2 * ("workers" in kind), infinite="finite" not in kind)
    if "chat" in kind:  # the packing that chat data uses
        config.dataset = grain_data.FirstFitPackingConfig(dataset=config.dataset.dataset)
    if "mix" in kind:
        parts = config.dataset, loader_config("stream").dataset
        config.dataset = grain_data.DatasetMixConfig(
            datasets=tuple(grain_data.WeightedDataset(dataset=d) for d in parts)
        )
    read_options = replace(config.read_options, num_threads=2 * ("workers" in kind), prefetch_buffer_size=2)
    return replace(config, repeat="finite" not in kind, read_options=read_options, streaming_shuffle_buffer_size=8)


def as_messages(sample):
    return [{"role": "user", "content": sample["text"][:5]}, {"role": "assistant", "content": sample["text"][5:15]}]


@cache
def _trainer():
    trainer = titan_configs.tiny("llama-checkpoint1000").build()
    trainer.tokenizer.set_chat_template("{% for m in messages %}{{ m.content }} {% endfor %}")
    return trainer


def trainer_with(config, step=0):
    """Return torchtitan's trainer with a new loader, and with an empty checkpoint folder."""
    trainer = _trainer()
    trainer.config.dataloader = loader_config(config) if isinstance(config, str) else config
    trainer.dataloader = internals.checkpointer(trainer).states["dataloader"] = own_loader(trainer)
    return trainer


def own_loader(trainer, rank=0, size=1):
    shape = {"seq_len": 16, "local_batch_size": 2} if IS_03 else {"max_context_length": 16}
    shape |= {} if IS_03 else {"num_tokens_per_microbatch": 32}
    return trainer.config.dataloader.build(dp_world_size=size, dp_rank=rank, tokenizer=trainer.tokenizer, **shape)


def plain(trainer, count, rank=0, size=1):
    """Return the hashes of the first batches of torchtitan's own loader."""
    return [hash_batch(batch) for batch in itertools.islice(own_loader(trainer, rank, size), count)]


class Group:
    """One group's loaders, with a count of its tokenizer's calls."""

    def __init__(self, trainer, shards, size=1, rank=0, degree=1):
        self.calls, tokenizer = 0, copy.copy(trainer.tokenizer)

        def encode(*args, **kwargs):
            self.calls += 1
            return trainer.tokenizer.encode(*args, **kwargs)

        tokenizer.encode, own = encode, copy.copy(trainer)
        own.tokenizer = tokenizer
        self.loaders = loaders = TrainerLoaders(own)
        loaders.size, loaders.rank, loaders._degree = size, rank, degree
        self.readers = loaders.readers([None] * shards)

    def stepping(self, microbatches, state=None):
        self.feed = StepFeed(self.readers, microbatches, self.loaders.is_endless)
        if state:
            self.feed.load_state_dict(state)
        return self

    def close(self):
        for reader in self.readers:
            reader.close()


def train_step(groups, microbatches):
    """Divide a step as the protocol does. Return the hashes of each microbatch's batches, or None without data."""
    (has_step,) = {group.feed.has_step() for group in groups}
    if not has_step:
        return None
    records, hashes = [{} for _ in range(microbatches)], {}
    assigned = assign_microbatches(microbatches, {}, {str(g): 1.0 for g in range(len(groups))})
    for group, slots in zip(groups, assigned.values(), strict=True):
        for slot in [*sorted(slots, reverse=True), *slots]:  # out of order, and twice
            read = [hash_batch(batch) for batch in group.feed.read(slot, records[slot])]
            assert hashes.setdefault(slot, read) == read
    for group in groups:
        group.feed.commit(records)
    return [hashes[slot] for slot in range(microbatches)]


def check_identity(kind, shards, size=1, rank=0, degree=1, steps=60):
    """Compare with torchtitan's loaders while a group is killed and healed, and after a rollback and a resume."""
    trainer, per_shard = trainer_with(kind), 4 // shards * size
    expected = [plain(trainer, steps * per_shard, degree * s + rank, degree * shards) for s in range(shards)]

    def start(state=None):
        return Group(trainer, shards, size, rank, degree).stepping(4, state)

    def train(groups, first, stop):
        for step in range(first, stop):
            batches = [h for microbatch in train_step(groups, 4) for h in microbatch]
            assert batches == [h for shard in expected for h in shard[step * per_shard :][:per_shard]], step

    first, killed = start(), start()
    train([first, killed], 0, steps - 20)
    early = first.feed.state_dict()
    killed.close()
    train([first], steps - 20, steps - 15)
    healed = start(first.feed.state_dict())
    train([first, healed], steps - 15, steps - 10)
    healed.close()
    first.feed.load_state_dict(early)
    train([first, resumed := start(early)], steps - 20, steps)
    first.close()
    resumed.close()
    assert not multiprocessing.active_children()


def plain_order():
    check_identity("map", shards=1, steps=110)  # more than one epoch


def torchft_order():
    check_identity("stream", shards=2, rank=1, degree=2)


def pipeline():
    check_identity("map", shards=2, size=2)


def workers():
    check_identity("map-workers", shards=2)


def chat():
    check_identity("chat", shards=2)


def interleaved():
    check_identity("mix", shards=2)


def custom_loader():
    check_identity("custom", shards=2)


def tokenizer_calls():
    trainer, calls = trainer_with("map"), {}
    for shards in (1, 4):
        groups = [Group(trainer, shards).stepping(8) for _ in range(4)]
        for _ in range(100):
            train_step(groups, 8)
        groups.append(Group(trainer, shards).stepping(8, groups[0].feed.state_dict()))
        train_step(groups[1:], 8)
        calls[shards] = [group.calls for group in groups]
        for group in groups:
            group.close()
    print("tokenizer calls of four groups and a restarted one, by shards:", calls)
    everything = min(calls[1][:4])
    assert max(calls[4][:4]) < 0.4 * everything
    assert max(calls[1][4], calls[4][4]) < 0.15 * everything


def finite_shards():
    trainer = trainer_with("finite")
    steps = min(len(plain(trainer, 10**4, shard, 2)) for shard in range(2)) // 3
    groups = [Group(trainer, 2).stepping(6) for _ in range(3)]
    assert len(list(iter(lambda: train_step(groups, 6), None))) == steps


def idle_shards():
    trainer = trainer_with("map-workers")
    groups, expected = [Group(trainer, 2).stepping(8) for _ in range(2)], plain(trainer, 4 * 31, 1, 2)
    others = {*multiprocessing.active_children()}  # of earlier cases, and of the plain loader
    train_step(groups[:1], 8)
    groups[1].feed.load_state_dict(groups[0].feed.state_dict())
    for _ in range(29):
        train_step(groups, 8)
    assert len({*multiprocessing.active_children()} - others) == 2 * 2  # the first group has closed its second loader
    assert [h for (h,) in train_step(groups[:1], 8)[4:]] == expected[-4:]
    for group in groups:
        group.close()


def semi_sync():
    trainer, layout = trainer_with("stream"), RoundLayout(shards=2, lease=20, total=2 * 300)
    expected, calls = [plain(trainer, 300, shard, 2) for shard in range(2)], []

    def train(shard, rounds):
        group = Group(trainer, 2)
        feed = RoundFeed(group.readers, layout, 2, Path("positions"))
        for r, i in itertools.product(rounds, [i ^ 1 for i in range(20)]):  # out of order within each step
            (batch,) = feed.read((2 * r + shard) * 20 + i)
            assert hash_batch(batch) == expected[shard][r * 20 + i]
        group.close()
        calls.append(group.calls)

    train(1, [*range(14), 13])  # the last round is discarded and repeated
    train(1, [14])
    assert calls[1] < 0.4 * calls[0]
    train(0, [3, 1])
    for file in Path("positions").glob("*/*"):
        file.write_text("damaged")
    train(1, [5])


# With a run ------------------------------------------------------------------------------------------


def run(trainer, directory, steps, load=lambda: 0, export=lambda: None, **options):
    """Read a run's batches through `TrainingData`, and return their hashes."""
    data, hashes = TrainingData(trainer, microbatches=4, is_semi_sync=launch_context.is_launched, **options), []
    data.load_checkpoint(load)
    model, entries = torch.nn.Linear(1, 1), FingerprintEntries(*data.fingerprint())
    torch.nn.init.ones_(model.weight), torch.nn.init.ones_(model.bias)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    given = {"steps": steps, "microbatches": 4, "check": False, "check_data": False, "allow_change": ["steps"]}
    given["untracked"] = ["hashes"]
    with closing(data), IntegrationRun.open(directory, model, [optimizer, data, entries], given) as training:
        data.attach(training)
        for step in training:
            data.begin_step(step)
            for microbatch in step:
                if (batches := data.read(microbatch.number)) is None:
                    microbatch.count(0.0, 0)
                    continue
                hashes += map(hash_batch, batches)
                microbatch.backward(model(torch.ones(1)).sum(), 1)
            data.end_step(step)
            optimizer.step()
            optimizer.zero_grad()
        with data.exporting():
            export()
    return hashes


def running_out():
    write_assets(Path("short"), documents=30)
    config = moved(loader_config("finite"), f"short/{TEXT}")
    expected = plain(trainer_with(config), 10**4)
    assert run(trainer_with(config), "sync", 1000) == expected[: len(expected) // 4 * 4]
    assert run(trainer_with(config), "sync", 1000) == []
    rounds = FaultToleranceSettings(semi_sync_method="local_sgd", sync_steps=2)
    with mock.patch.multiple(launch_context, plan=RankPlan(Settings(fault_tolerance=rounds), "0"), has_begun=False):
        assert run(trainer_with(config), "rounds", 1000) == expected


def save_loader(trainer, path):
    torch.distributed.checkpoint.save(
        {"dataloader": internals.checkpointer(trainer).states["dataloader"]}, checkpoint_id=path
    )


def load_loader(loader, path):
    torch.distributed.checkpoint.load({"dataloader": loader}, checkpoint_id=path)
    return 7


def checkpoint():
    for kind in ("stream", "map-workers"):
        trainer = trainer_with(kind)
        expected, states = plain(trainer, 130), internals.checkpointer(trainer).states
        list(itertools.islice(trainer.dataloader, 21))
        save_loader(trainer, f"{kind}-start")

        def load(kind=kind, states=states):
            return load_loader(states["dataloader"], f"{kind}-start")

        assert run(trainer_with(kind), kind, 3, load) == expected[21:33]
        export = lambda: save_loader(trainer, f"{kind}-end")  # noqa: B023, E731
        assert run(trainer_with(kind), kind, 25, load, export) == expected[33:121]
        load_loader(loader := own_loader(trainer), f"{kind}-end")
        assert [hash_batch(batch) for batch in itertools.islice(loader, 9)] == expected[121:]
    with raises(DataError, "position in the unsplit data"):
        run(trainer_with(kind), "split", 3, load, shards=2)


def torchft_checkpoint():
    trainer = trainer_with("stream")
    for shard in range(2):
        list(itertools.islice(loader := own_loader(trainer, shard, 2), 5 + shard))
        torch.distributed.checkpoint.save({"dataloader": loader}, checkpoint_id=f"replica{shard}")
    expected = plain(trainer, 7, 0, 2)[5:] + plain(trainer, 8, 1, 2)[6:]
    options = {"shards": 2, "restore_shard": lambda shard, loader, _: load_loader(loader, f"replica{shard}")}
    assert run(trainer, "replicas", 1, lambda: 7, **options) == expected


def moved(config, path):
    """Return the config of the map-style dataset with its text in another directory."""
    if IS_03:
        return replace(config, dataset_path=path)
    source = grain_data.IndexedJsonlSource.Config(patterns=(f"{path}/*.json",))
    return replace(config, dataset=replace(config.dataset, dataset=replace(config.dataset.dataset, source=source)))


def fingerprint():
    def entries(path, tokenizer=None):
        trainer = copy.copy(trainer_with(moved(loader_config("map"), path)))
        if tokenizer:
            trainer.tokenizer = trainer.config.tokenizer.build(tokenizer_path=tokenizer)
            trainer.dataloader = own_loader(trainer)
        return FingerprintEntries(*TrainingData(trainer, microbatches=1, is_semi_sync=False).fingerprint()).entries

    original = entries(TEXT)
    shutil.copytree(TEXT, "moved"), shutil.copytree("tests/assets/tokenizer", "vocabulary")
    assert entries(str(Path("moved").resolve()), "vocabulary") == original
    shutil.copytree(TEXT, "edited")
    text = Path("edited/data.json").read_text()
    Path("edited/data.json").write_text(text[:-4] + 'z"}\n')  # one letter of the last document
    assert {key for key, value in entries("edited").items() if value != original[key]} == {"dataset"}
    write_assets(Path("other"), seed=1)
    assert entries(TEXT, "other/tests/assets/tokenizer")["tokenizer"] != original["tokenizer"]


def bad_input():
    for shards in (0, 3, "2"):
        with raises(ConfigError, "divides the 4 microbatches"):
            TrainingData(trainer_with("map"), microbatches=4, shards=shards, is_semi_sync=False)
    with raises(DataError, "give the loader a fixed seed"):
        TrainingData(trainer_with(RandomLoader.Config(seed=None)), microbatches=4, is_semi_sync=False)
    if not IS_03:
        with raises(ConfigError, "splits only data that repeats"):
            TrainingData(trainer_with("finite"), microbatches=4, shards=2, is_semi_sync=False)
    with raises(TypeError, "has bytes"):
        pack_state({"dp_rank_0": pickle.dumps({})})


if __name__ == "__main__":
    multiprocessing.set_start_method("fork", force=True)  # as in a process that no fork server has started
    faulthandler.dump_traceback_later(350, exit=True)  # torchtitan repeats an empty dataset forever
    results = dict.fromkeys(sys.argv[1:], "")
    for name in results:
        print(f"== {name} after {time.process_time():.1f} s of CPU time", flush=True)
        try:
            globals()[name]()
        except BaseException:
            results[name] = traceback.format_exc()
    Path("results.json").write_text(json.dumps(results))
