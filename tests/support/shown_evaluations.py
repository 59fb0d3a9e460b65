"""Reads a run's evaluations as the dashboard does."""

from pathlib import Path

from outlast.core.events import iter_events
from outlast.tools.dashboard.evaluations import Evaluations


def shown_evaluations(directory: Path) -> Evaluations:
    """Return the evaluations of the run below a directory."""
    evaluations = Evaluations()
    for file in directory.rglob("events/*.jsonl"):
        for event in iter_events(file):
            if event["kind"] == "evaluation":
                evaluations.add(event)
    return evaluations
