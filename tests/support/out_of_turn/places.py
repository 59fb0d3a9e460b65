"""The places at which outlast runs a user's code and then undoes or repeats it, and how a run gets to each."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from holds import Hold

from out_of_turn.scripts import EPOCH_STEPS, EVALUATION_BATCHES, FAULT_STEP, STEPS
from out_of_turn.states import State

Selection = Callable[[State], bool]


def _all(_: State) -> bool:
    return True


def _none(_: State) -> bool:
    return False


class Repetition(NamedTuple):
    """Shows that a run has reached its place: all processes together call `visit(number)` at least this often."""

    number: int
    times: int = 2


@dataclass(frozen=True)
class Place:
    """A place, with the manual's rules for it.

    Attributes:
        frontend: "loop", "transformers" or "lightning".
        parts: The source text that calls `visit` there; see `scripts.script_source`.
        launch: The options of `outlast launch`. Without any, the script runs under plain `python`.
        chaos: The launch's fault.
        holds: The launch's holds, apart from the one in which an exact run waits for both groups.
        fault: The fault that the script brings about itself; see `scripts.FAULT_STEP`. A stopped run is resumed.
        repetition: The calls that show that code was repeated.
        shared_numbers: The numbers of batches, of which two groups that divide the work don't both compute all.
        is_divided: Selects the states that must not keep the groups from dividing the work.
        is_in_batch: Whether the place is in a batch, where outlast may reject any change, or warn of it. Elsewhere it
            may do that only if it can't save the state.
        applies_to: Selects the states for which the manual promises the plain program's result.
        needs_own_run: Selects the states that would hide the faults of others, by making outlast take a safer path,
            or by ending the run.
        no_excuse: A pattern for warnings that don't concern this run.
        excuse: A pattern for a documented error that doesn't name the state.
        is_exact: Whether the run computes the plain program's weights. One with extra steps doesn't.
    """

    frontend: str
    parts: Mapping[str, str]
    launch: Sequence[str] = ()
    chaos: str = ""
    holds: Sequence[Hold] = ()
    fault: Literal["", "stop", "pause", "leave"] = ""
    repetition: Repetition | None = None
    shared_numbers: range = range(0)
    is_divided: Selection = _none
    is_in_batch: bool = False
    applies_to: Selection = _all
    needs_own_run: Selection = _none
    no_excuse: str = ""
    excuse: str = ""
    is_exact: bool = True

    @property
    def is_disturbed(self) -> bool:
        """Whether the run meets a fault."""
        return bool(self.fault or self.chaos)


_ONE_GROUP = ("--groups=1", "--data-parallel=1")
_TWO_GROUPS = ("--groups=2", "--data-parallel=1")
_TWO_RANKS = ("--groups=1", "--data-parallel=2")
_SEMI_SYNC = ("--fault_tolerance.semi_sync_method=local_sgd", "--fault_tolerance.sync_steps=2")

_AFTER_FIRST_STEP = {"update": "if step == 1: change(7)"}
"""A change by training itself, so that running a start hook once more doesn't happen to give the right state."""
_WITHOUT_DATA = {
    "run": f"outlast.run('run', model, optimizer, scheduler{{options}}, steps={STEPS})",
    "epochs": "range(1)",
    "steps": "step in run",
}
_WITH_CUSTOM_SCHEDULER = {
    "before_run": "helper.optimizer = optimizer",
    "options": ", helper",
    "end_of_step": "helper.step(int(getattr(step, 'is_extra', False)))",
}
_IN_MICROBATCH = {"batch": "visit(int(step) - 1)"}
_ONLY_WITH_PEERS = "with several groups|several groups will"


def _from(first: int, call: str) -> str:
    """Return an expression that makes a call of `visit` only from some number on, when outlast's trials are over."""
    return f"{call} if number >= {first} else torch.zeros(len(NAMES))"


def _lightning_hook(owner: str, signature: str, *lines: str) -> dict[str, str]:
    return {f"{owner}_hooks": "\n        ".join([f"    def {signature}:", *lines])}


def _is_collected_or_summed(state: State) -> bool:
    return state.is_collected or state.label == "summed metric"


def _is_compared_in_each_batch(state: State) -> bool:
    """Omit what the manual says that Lightning's training batches and batch hooks mustn't change."""
    return state.label not in ("large array", "library's object")


def _evaluation(frontend: str, first: int) -> Place:
    """Return the place in an evaluation's batches. Each state has a dataset of its own, which is divided by itself."""
    return Place(
        frontend,
        {"evaluation": _from(first, "visit(number, index)")},
        _TWO_GROUPS,
        shared_numbers=range(first, EVALUATION_BATCHES),
        is_divided=_is_collected_or_summed if frontend == "lightning" else lambda state: state.is_collected,
        is_in_batch=True,
        needs_own_run=lambda state: state.is_optimized or (first > 0 and not state.is_copyable),
    )


def _accumulated(parts: Mapping[str, str], is_divided: Selection) -> Place:
    """Return a place in a Lightning step whose two batches two groups may divide."""
    return Place(
        "lightning",
        {"accumulation": "2", **parts},
        _TWO_GROUPS,
        shared_numbers=range(2 * STEPS - 2, 2 * STEPS),
        is_divided=is_divided,
        is_in_batch=True,
        applies_to=lambda state: _is_compared_in_each_batch(state) and state.label != "optimizer state",
        needs_own_run=lambda state: not is_divided(state),
        excuse="training_step depends on .* Make the batches independent",
    )


def _for_other_ranks(signature: str) -> Place:
    """Return the place in a batch hook that is repeated for rank 1, because it logs with `sync_dist`."""
    lines = (f"visit(self.current_epoch * {EPOCH_STEPS} + index)", "self.log('synced', 1.0, sync_dist=True)")
    return Place(
        "lightning",
        _lightning_hook("module", signature, *lines),
        _TWO_RANKS,
        repetition=Repetition(STEPS - 1),
        is_in_batch=True,
        # Metrics cover all ranks, unlike the plain program's.
        applies_to=lambda state: _is_compared_in_each_batch(state) and "metric" not in state.label,
    )


def _is_in_custom_scheduler(state: State) -> bool:
    is_saved = state.owner == "helper" and state.label != "tensor"
    return is_saved or state.label in ("learning rate", "scheduler")


_BACKWARD_VISIT = f"visit(self.current_epoch * {2 * EPOCH_STEPS} + self.trainer.fit_loop.batch_idx)"
PLACES = {
    "loop_trial": Place("loop", _IN_MICROBATCH, repetition=Repetition(0), is_in_batch=True, no_excuse=_ONLY_WITH_PEERS),
    "loop_recheck": Place(
        "loop",
        _IN_MICROBATCH,
        (*_TWO_GROUPS, "--fault_tolerance.recheck=1"),
        repetition=Repetition(STEPS - 2),
        is_in_batch=True,
    ),
    "loop_probe": Place(
        "loop",
        _IN_MICROBATCH | _WITHOUT_DATA | {"options": ", checkpoint_every=2"},
        (*_ONE_GROUP, *_SEMI_SYNC),
        repetition=Repetition(2),
        is_in_batch=True,
        no_excuse=_ONLY_WITH_PEERS,
    ),
    "loop_head": Place(
        "loop", {"head": "visit(int(epoch))"} | _AFTER_FIRST_STEP, fault="stop", repetition=Repetition(1)
    ),
    "loop_tail": Place(
        "loop",
        {"tail": "visit(int(epoch))"} | _AFTER_FIRST_STEP,
        _TWO_GROUPS,
        holds=[Hold(FAULT_STEP, groups=2, ends_at_rejection=True)],
        fault="pause",
        repetition=Repetition(0),
    ),
    "loop_data_check": Place("loop", {"update": "visit(step)"} | _WITHOUT_DATA, fault="stop", repetition=Repetition(1)),
    "loop_extra_step": Place(
        "loop",
        _WITH_CUSTOM_SCHEDULER | _WITHOUT_DATA,
        ("--groups=2", "--data-parallel=2", *_SEMI_SYNC),
        fault="leave",
        repetition=Repetition(1, times=1),
        applies_to=_is_in_custom_scheduler,
        is_exact=False,
    ),
    "transformers_train_begin": Place(
        "transformers", {"begin": "visit(0)"} | _AFTER_FIRST_STEP, fault="stop", repetition=Repetition(0)
    ),
    "transformers_epoch_begin": Place(
        "transformers", {"head": "visit(epoch)"} | _AFTER_FIRST_STEP, fault="stop", repetition=Repetition(1)
    ),
    "transformers_new_leader": Place(
        "transformers",
        {"begin": "visit(0); self.log = open('log', 'a') if state.is_world_process_zero else None"} | _AFTER_FIRST_STEP,
        _TWO_GROUPS,
        chaos="kill g0 at step 2",
        holds=[Hold(2, groups=1, deaths=1), Hold(4, groups=2, deaths=1, ends_at_rejection=True)],
        repetition=Repetition(0, times=4),
    ),
    "transformers_trial": Place(
        "transformers",
        {"batch": "visit(number)", "options": ", check=True"},
        repetition=Repetition(0, times=3),
        is_in_batch=True,
        no_excuse=_ONLY_WITH_PEERS,
    ),
    "transformers_evaluation": _evaluation("transformers", first=0),
    "transformers_late_evaluation": _evaluation("transformers", first=2),
    "lightning_train_start": Place(
        "lightning",
        _lightning_hook("callback", "on_train_start(self, trainer, module)", "visit(0)") | _AFTER_FIRST_STEP,
        fault="stop",
        repetition=Repetition(0),
    ),
    "lightning_epoch_start": Place(
        "lightning",
        _lightning_hook("module", "on_train_epoch_start(self)", "visit(self.current_epoch)") | _AFTER_FIRST_STEP,
        fault="stop",
        repetition=Repetition(1),
    ),
    "lightning_setup": Place(
        "lightning",
        _lightning_hook("module", "setup(self, stage)", "visit(0)", "print(self.global_rank, self.trainer.world_size)"),
        _TWO_RANKS,
        repetition=Repetition(0),
    ),
    "lightning_training_step": _accumulated({"batch": "visit(number)"}, _is_collected_or_summed),
    "lightning_late_training_step": _accumulated({"batch": _from(6, "visit(number)")}, _is_collected_or_summed),
    "lightning_before_backward": _accumulated(
        _lightning_hook("module", "on_before_backward(self, loss)", _BACKWARD_VISIT), _is_collected_or_summed
    ),
    "lightning_rank_batch_start": _for_other_ranks("on_train_batch_start(self, batch, index)"),
    "lightning_rank_batch_end": _for_other_ranks("on_train_batch_end(self, outputs, batch, index)"),
    "lightning_validation": _evaluation("lightning", first=0),
    "lightning_late_validation": _evaluation("lightning", first=2),
}
