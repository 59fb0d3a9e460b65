"""The module paths, top-level names and `Trainer` members of earlier releases keep working."""

import importlib.util
import pickle
import pkgutil
import sys

import pytest
from paths import DATA_DIR
from tiny_runs import tiny_config, tiny_trainer, trained

import outlast
from outlast._compat import ALIASES, MOVED
from outlast.trainer import Trainer
from outlast.trainer.reserved_names import ATTRIBUTES, METHODS

RELEASED = [line.split() for line in (DATA_DIR / "released_names.txt").read_text().splitlines()]
NEEDS_TRITON = "outlast.loop.kernels"


def test_every_released_name_imports():
    missing = [
        f"{path}:{name}"
        for path, *names in RELEASED
        if path != NEEDS_TRITON
        for module in [importlib.import_module(path)]
        for name in names
        if not hasattr(module, name)
    ]
    assert len(RELEASED) > 250 and not missing


def test_an_old_path_is_the_module_that_replaced_it():
    from outlast.loop import sums
    from outlast.loop.sums import Sums
    from outlast.ranks import Ranks, devices

    from outlast.core import parallel
    from outlast.core.gradients.exact import accumulator

    assert sums is accumulator and Sums is accumulator.GradientAccumulator
    assert Ranks is parallel.Ranks and devices is importlib.import_module("outlast.parallel.devices")
    assert pickle.loads(b"coutlast.loop.sums\nTotals\n.") is accumulator.Totals  # noqa: S301
    with pytest.raises(AttributeError, match="no attribute 'Misspelled'"):
        _ = sums.Misspelled


def test_a_moved_package_keeps_the_modules_of_every_release():
    from outlast.core.run_dir import checkpoint_files

    storage = importlib.import_module("outlast.storage")
    assert importlib.import_module("outlast.storage.checkpoint_files") is checkpoint_files
    assert storage is sys.modules["outlast.core.store"] and storage.saves is checkpoint_files
    with pytest.raises(ModuleNotFoundError, match=r"outlast\.storage\.misspelled"):
        importlib.import_module("outlast.storage.misspelled")


def test_every_moved_path_leads_to_a_module():
    assert not [path for path in MOVED if not importlib.util.find_spec(path)]


def test_no_old_path_is_reused():
    current = {module.name for module in pkgutil.walk_packages(outlast.__path__, "outlast.")}
    assert "outlast.core.engine.engine" in current and not current & (ALIASES.keys() | MOVED.keys())


def test_the_trainer_has_exactly_the_reserved_names(tmp_path):
    """A new name on `Trainer` would clash with the subclasses that already use it, unless Python mangles it."""
    names = {name for name in dir(trained(tiny_config(tmp_path))) if not name.startswith(("__", "_Trainer__"))}
    assert names == METHODS | ATTRIBUTES | {"corpus", "samples", "validation_samples", "config_class", "keeps_last"}


@pytest.mark.parametrize("fault_tolerance", [{}, {"semi_sync_method": "diloco", "sync_steps": 2}])
def test_a_subclass_may_drive_the_loop_through_the_released_members(tmp_path, fault_tolerance):
    class Driving(Trainer):
        def __init__(self, config, events, ranks=None):
            self.config = config
            assert self.config is config
            super().__init__(config, events, ranks)

        def train(self):
            with self.company:
                self.begin()
                for step in self.company:
                    self.current = step
                    assert self.company.writes and self.current.own == bool(self.rounds)
                    self.train_step()
                self.finish()

    driving = tiny_trainer(tiny_config(tmp_path / "a", fault_tolerance=fault_tolerance), Driving)
    driving.train()
    assert driving.digest() == trained(tiny_config(tmp_path / "b", fault_tolerance=fault_tolerance)).digest()
