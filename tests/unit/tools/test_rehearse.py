"""The verdict and the report of `outlast rehearse`, on synthetic events."""

import pytest
from fake_run import FakeRun

from outlast.tools.rehearse.epochs import shortened_length
from outlast.tools.rehearse.report import format_report, to_json
from outlast.tools.rehearse.request import CLOCK, MESSAGE, STATE
from outlast.tools.rehearse.verdict import judge, select


class FakeRehearsal(FakeRun):
    """Two groups with three microbatches of 1 s per step, which report their state after each step."""

    def __init__(self) -> None:
        super().__init__(units=3, steps=100)
        self.start(0, 1)

    def commit(self, by, only=None) -> None:
        super().commit(by, only)
        costs = {"seconds": 0, "exchange_s": 0.5, "host_bytes": 10**9, "gpu_bytes": None, "sent_bytes": 2000}
        costs |= {"repeated_passes": 0, "epoch": self.step // 4, "epoch_batches": 12, "weights": []}
        for group in self.life:
            state = {"digest": f"{self.step}", "parts": {"model.bias": "a", "model.weight": "b"}, "saved": ["model"]}
            shares = {"rank_share": 1, "throughput_without_one": 2 / 3, "is_leader": group == min(self.life)}
            self.emit(STATE, group, step=self.step, variables={"decay": "c"}, **state, **costs, **shares)


def runs() -> tuple[list[dict], list[dict]]:
    plain, run = FakeRehearsal().run(6), FakeRehearsal()
    run.run(2).kill(0, chaos=False)
    run.retry()
    run.run(3).join(0, seconds=1.5)
    run.events[-1]["copied"] = True
    run.run(4).emit("checkpoint", 0, action="save", step=4, path="x", bytes=9, seconds=0.1)
    run.end()
    run.t += 1
    run.start(0, 1, step=4)
    for start in select(plain.events, "start"):
        start["groups"] = 2
    return plain.events, run.run(6).events


def test_equal_runs_are_identical() -> None:
    plain, disturbed = runs()
    report = to_json(judge(plain, disturbed, ""), plain, disturbed, [])
    assert (report["verdict"], report["step"], report["saved"]) == ("identical", 6, ["model", "decay"])
    assert report["faults"]["kill"] == {"step": 3, "pause_s": 1.0}  # the survivor computes a third microbatch
    assert "2.0 s: 25% outlast's" in (text := format_report(report)) and "67% of the throughput" in text


@pytest.mark.parametrize(
    ("name", "kind", "fields"),
    [
        ("kill", "died", {}),
        ("heal", "heal", {}),
        ("stop", "checkpoint", {"action": "save"}),
        ("resume", "checkpoint", {"action": "load"}),
    ],
)
def test_equal_runs_prove_nothing_without_each_fault(name: str, kind: str, fields: dict) -> None:
    plain, disturbed = runs()
    verdict = judge(plain, [event for event in disturbed if not select([event], kind, **fields)], "")
    assert (verdict.verdict, verdict.reason) == ("inconclusive", f"The events show no {name}")


@pytest.mark.parametrize(("step", "remedy"), [(2, "seed every generator"), (5, "restarted process lacks")])
def test_the_first_difference_is_named(step: int, remedy: str) -> None:
    plain, disturbed = runs()
    for event in select(disturbed, STATE, group=0)[-2:] + select(disturbed, STATE, step=step):
        event.update(digest="other", parts=event["parts"] | {"model.bias": "x"}, variables={"decay": "y"})
    verdict = judge(plain, disturbed, "")
    assert (verdict.verdict, verdict.step, verdict.differing) == ("different", step, ("decay", "model.bias"))
    assert remedy in verdict.reason


def text_of(plain: list[dict], disturbed: list[dict], *observed: dict) -> str:
    return " ".join(format_report(to_json(judge(plain, disturbed, ""), plain, disturbed, observed)).split())


def test_the_report_says_what_was_not_tested() -> None:
    text = text_of(*runs(), {"kind": CLOCK, "place": "train.py:7"})
    assert "6 of 100 steps and 1 end of an epoch, with epochs shortened to 12 batches" in text
    assert "the clock is read at train.py:7" in text and "original not compared" in text


def test_warnings_and_notices_are_reported_whatever_their_wording() -> None:
    lines = {"the loss is halved": True, "notice: another order": False, "healed to step 3": False}
    text = text_of(*runs(), *({"kind": MESSAGE, "text": line, "is_warning": flag} for line, flag in lines.items()))
    assert "warning the loss is halved notice another order" in text and "healed to" not in text


@pytest.mark.parametrize(("code", "is_reported"), [("unverified_resume", False), (None, True)])
def test_a_resume_that_the_rehearsal_compares_itself_is_not_called_unverified(code: str, is_reported: bool) -> None:
    message = {"kind": MESSAGE, "text": "notice: not verified", "is_warning": False, "notice_code": code}
    assert ("not verified" in text_of(*runs(), message)) is is_reported


def test_repeated_work_is_not_called_shared() -> None:
    plain, disturbed = runs()
    for event in select(plain, STATE):
        event["repeated_passes"] = 2
    assert "each repeats 2 backward passes" in (text := text_of(plain, disturbed)) and "have work" not in text


@pytest.mark.parametrize(("weights", "verdict"), [([], "identical"), (["decay"], "different")])
@pytest.mark.parametrize("is_leaders_only", [False, True])
def test_tracked_weights_must_match(weights: list[str], verdict: str, is_leaders_only: bool) -> None:
    plain, disturbed = runs()
    for event in select(plain, STATE, is_leader=False) if is_leaders_only else ():
        event["variables"] = {}
    for event in select(disturbed, STATE, step=6):
        event.update(variables={"decay": "other"}, weights=weights)
    found = judge(plain, disturbed, "")
    assert (found.verdict, found.step, found.differing) == (verdict, 6, tuple(weights))


@pytest.mark.parametrize(
    ("length", "total_steps", "batches"),
    [(80, 400, 8), (80, 80, 12), (80, 41, 12), (80, 40, 0), (6, 300, 0), (float("inf"), 400, 0)],
)
def test_epochs_are_shortened_only_if_another_follows(length: float, total_steps: int, batches: int) -> None:
    assert shortened_length(length, 2, total_steps, 12) == batches
