"""What counts as the progress of a script."""

import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import torch
from torch import nn

from outlast.programs.loops.signs_of_progress import SignsOfProgress


@pytest.fixture
def signs(tmp_path: Path) -> Iterator[SignsOfProgress]:
    with closing(SignsOfProgress(tmp_path)) as signs:
        yield signs


def settle(signs: SignsOfProgress) -> None:
    signs.has_new()
    assert not signs.has_new()


def is_watching_calls() -> bool:
    tools = [each for each in range(6) if sys.monitoring.get_tool(each) == "outlast"]
    return any(sys.monitoring.get_local_events(each, nn.Module._call_impl.__code__) for each in tools)


def test_only_the_first_call_after_a_silence_is_watched(signs: SignsOfProgress) -> None:
    settle(signs)
    assert is_watching_calls()
    nn.Tanh()(torch.ones(1))
    assert not is_watching_calls() and signs.has_new()
    signs.note_step()
    assert signs.has_new() and not is_watching_calls()


def test_a_compiled_function_counts_and_is_not_compiled_again(signs: SignsOfProgress) -> None:
    graphs = []
    layer = nn.Tanh()
    compiled = torch.compile(lambda x: layer(x), backend=lambda graph, _: graphs.append(graph) or graph.forward)
    compiled(torch.ones(1))
    settle(signs)
    compiled(torch.ones(1))
    assert signs.has_new() and len(graphs) == 1


def test_output_counts_but_not_the_writes_of_a_background_thread(signs: SignsOfProgress, tmp_path: Path) -> None:
    def write_in_thread(name: str) -> None:
        thread = threading.Thread(target=(tmp_path / name).write_text, args=("line\n",))
        thread.start(), thread.join()

    settle(signs)
    write_in_thread("system_metrics")
    assert not signs.has_new()
    write_in_thread("g0.log")
    assert signs.has_new()
