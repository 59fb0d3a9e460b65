"""Corrects the tracked values that earlier releases have stored."""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from outlast.config.context.launch_context import launch_context

_FORK_SERVER_FUNCTIONS = ("main", "serve", "_handle_request", "_run_rank")
"""The functions through which `outlast launch` started a program up to 0.3.0."""
TRANSFORMERS_HOOK_FLAG = "_output_capturing_hooks_installed"
"""The flag that transformers sets when it registers the hooks that collect router logits and hidden states.

Releases up to 0.4.0 stored it like any other attribute. A model that gets it back never registers those hooks.
"""
_DEEPSPEED_INTERNALS = (
    "timers",
    "tput_timer",
    "optimizer.ipg_buckets",
    "optimizer._hp_optimizer_states_linked",
    "optimizer._backward_hook_state.post_backward_callback_queued",
    "optimizer._backward_hook_state.post_backward_callback_graph_task_id",
)


def without_transformers_flag(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of an earlier release's `TrackedState`, without `TRANSFORMERS_HOOK_FLAG`."""

    def others(rows: Iterable[Any]) -> list[Any]:
        return [row for row in rows if not row[0].endswith(f".{TRANSFORMERS_HOOK_FLAG}")]

    epoch_starts = {epoch: others(rows) for epoch, rows in fields["epoch_starts"].items()}
    return {**fields, "records": others(fields["records"]), "epoch_starts": epoch_starts}


def without_launcher_frames(fields: dict[str, Any], functions: Sequence[str]) -> dict[str, Any]:
    """Return the fields of an earlier release's `TrackedState`, with the names that its values have today.

    Releases up to 0.3.0 counted the launcher's frames as the program's.

    Args:
        fields: The state's JSON.
        functions: The names of the program's functions that are on the stack.
    """
    for function in _launcher_functions(fields["roots"], functions):
        fields = _without_outermost_frame(fields, function)
    return fields


def _launcher_functions(roots: Sequence[str], functions: Sequence[str]) -> Sequence[str]:
    """Return the launcher's functions among an earlier release's `roots`, given the program's own on the stack."""
    if all(f"{function}()" in roots for function in _FORK_SERVER_FUNCTIONS):
        return _FORK_SERVER_FUNCTIONS
    # `python -m outlast.script` has only added a function named `main`, and plain `python` nothing.
    num_stored = sum(root.lstrip("'") == "main()" for root in roots)
    return ["main"] if launch_context.plan.program and num_stored > max(1, functions.count("main")) else []


def _without_outermost_frame(fields: Mapping[str, Any], function: str) -> dict[str, Any]:
    """Return the fields of a state's JSON, as if the outermost frame of a function had not been on the stack.

    A frame's name has an apostrophe for each outer frame with the same function name, so `'main()` becomes `main()`.
    """

    def of_other_frames(rows: Iterable[Any]) -> list[Any]:
        return [row for row in rows if not row[0].startswith(f"{function}().")]

    kept = {
        **fields,
        "records": of_other_frames(fields["records"]),
        "epoch_starts": {epoch: of_other_frames(rows) for epoch, rows in fields["epoch_starts"].items()},
        "roots": [root for root in fields["roots"] if root != f"{function}()"],
        "ignored": dict(of_other_frames(fields.get("ignored", {}).items())),
        "guards": dict(of_other_frames(fields.get("guards", {}).items())),
    }
    # The name is a whole string, or begins a variable's name. A record's text is JSON within the JSON.
    first_apostrophe = rf"(?<=\")'(?='*{function}\(\)[.\"\\])"
    return json.loads(re.sub(first_apostrophe, "", json.dumps(kept)))


def deepspeed_internals(engine_names: Iterable[str]) -> list[str]:
    """Return the names under which release 0.7.0 has stored what DeepSpeed's engines now leave to each process."""
    return [f"{engine}.{path}" for engine in engine_names for path in _DEEPSPEED_INTERNALS]
