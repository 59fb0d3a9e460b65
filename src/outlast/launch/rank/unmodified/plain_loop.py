"""Detects training that outlast doesn't manage, in a rank or its descendants, and lets the rank warn or reject.

Imports no torch, because every Python process that a rank starts imports this module.
"""

import functools
import os
import shlex
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, NoReturn, Protocol

from outlast.config.context.remedies import OWN_RESUME_REMEDY
from outlast.errors import EXIT_REFUSED, report_exit
from outlast.utils.import_hooks import when_imported
from outlast.utils.messages.log import logger
from outlast.utils.messages.startup_notices import StartupNotice
from outlast.utils.processes.rank_env import STORE, UNDER_TORCHRUN
from outlast.utils.user_program import running_program

RANK_SOCKET = "OUTLAST_RANK_SOCKET"
"""Environment variable with the name of the abstract socket on which a rank takes reports. It starts with the pid."""
TRAINER_MODULES = {
    "transformers.trainer": "outlast.hf",
    "lightning.pytorch.trainer.trainer": "outlast.lightning",
    "pytorch_lightning.trainer.trainer": "outlast.lightning",
    "torchtitan.trainer": "outlast.titan",
}
"""A module that defines a class `Trainer` -> the package whose `survive` supports it."""
_CONTEXT_MODULE = "outlast.config.context.launch_context"
"""Importing it would slow down the processes that never train."""
_FABRIC_OPTIMIZERS = {"lightning.fabric.wrappers", "lightning_fabric.wrappers"}
_TUNERS = {
    f"{package}.tuner.{module}"
    for package in ("lightning.pytorch", "pytorch_lightning")
    for module in ("lr_finder", "batch_size_scaling")
}
"""Modules that undo the steps of their trials."""
_WRAP = "wrap the loop in `with outlast.run(…) as run:`, as `outlast docs own-loop` shows"
MAX_UNRESUMABLE_S = 40.0
"""A script is rejected once it has trained for this long without checkpoints. Less may be a warm-up or a probe."""
_TIMEOUT_S = 30.0
_rank_pid = 0
"""The rank's process id, in the rank and its forks."""
_on_run_in_rank: Callable[[], None] = lambda: None  # noqa: E731

Evidence = Literal["step", "child", "long", "framework", "run", "rendezvous", "hang"]
"""What a process has observed: an optimizer step of the rank or of a child, a child's long training, a step of a
framework, `outlast.run`, a child's rendezvous, or a futile one."""


class ChildListener(Protocol):
    """Hears of a child's work before the rank judges it. Its methods may not return."""

    def on_rendezvous(self) -> None:
        """Note that a child creates a process group."""
        ...

    def on_step(self, is_long: bool) -> None:
        """Note that a child makes an optimizer step, and whether it has trained for longer than a warm-up."""
        ...


class UnresumableTime:
    """Adds up the time between the updates that get no checkpoints."""

    def __init__(self) -> None:
        self._total_s = 0.0
        self._updated_at: float | None = None

    def add_update(self) -> bool:
        """Note an update, and return whether the script has now trained for too long."""
        now = time.monotonic()
        if self._updated_at is not None:
            # A single pause may lie between two warm-ups, and only a second one shows that the steps are slow.
            self._total_s += min(now - self._updated_at, MAX_UNRESUMABLE_S / 2)
        self._updated_at = now
        return self._total_s >= MAX_UNRESUMABLE_S


_time_in_child = UnresumableTime()


def supervise_training(may_warm_up: Callable[[], bool], on_run: Callable[[], None], children: ChildListener) -> None:
    """Watch this rank and its descendants.

    Args:
        may_warm_up: Returns whether a run may follow a framework's step.
        on_run: Called when the rank itself calls `outlast.run`.
        children: Is told what the descendants do.
    """
    global _rank_pid, _on_run_in_rank
    _on_run_in_rank = on_run
    _rank_pid = os.getpid()
    site = str(Path(__file__).with_name("child_site"))
    os.environ[RANK_SOCKET] = f"{_rank_pid}.outlast.{os.urandom(8).hex()}"
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (site, os.environ.get("PYTHONPATH"))))
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    listener.bind(f"\0{os.environ[RANK_SOCKET]}")
    listener.listen()
    threading.Thread(target=_serve, args=(listener, may_warm_up, children), name="plain loops", daemon=True).start()
    watch_training()


def watch_training() -> None:
    """Report this process's optimizer steps, runs and rendezvous to its rank, once it has imported torch."""
    when_imported("torch.optim.optimizer", lambda module: module.register_optimizer_step_pre_hook(_on_step))
    when_imported("torch.distributed.rendezvous", _watch_rendezvous)
    when_imported(_CONTEXT_MODULE, lambda module: setattr(module.launch_context, "before_run", _on_run))


def _serve(listener: socket.socket, may_warm_up: Callable[[], bool], children: ChildListener) -> None:
    from outlast.utils.host.sockets import is_same_user  # a child needs none of that module

    while True:
        with listener.accept()[0] as peer, suppress(OSError):
            if not is_same_user(peer):
                continue
            peer.settimeout(_TIMEOUT_S)
            evidence, _, message = os.fsdecode(peer.recv(1 << 16)).partition(" ")
            if evidence == "rendezvous":
                children.on_rendezvous()
                peer.send(b".")
                continue
            if evidence in ("child", "long", "framework"):
                children.on_step(is_long=evidence == "long")
            is_training = evidence == "run" or (evidence == "framework" and not may_warm_up())
            context = sys.modules[_CONTEXT_MODULE].launch_context
            is_training |= evidence == "long" and context.plan.loops is not None and not may_warm_up()
            if evidence == "hang" or (is_training and not _has_run()):
                reject(message if evidence == "run" else f"{message}. {OWN_RESUME_REMEDY}")
            if evidence == "child":
                context.why_unmanaged = message.removeprefix("the program ")
            if not (_has_run() or context.is_only_group):
                warning = (
                    "warning: the script made an optimizer step outside outlast.run, so each group trains its own "
                    f"model. Unless this is a warm-up, {_WRAP}, in the launched process. A script that imports "
                    "outlast must call survive on its trainer itself, and use --ranks-per-group instead of "
                    "torch.multiprocessing.spawn"
                )
                logger.warning(StartupNotice("plain_loop", warning))
            peer.send(b".")


def reject(message: str) -> NoReturn:
    """End this process with a message, and with the exit code of a program that a restart won't help."""
    report_exit(message, EXIT_REFUSED)
    os._exit(EXIT_REFUSED)  # the program may catch an exception, or wait for its child forever


def _has_run() -> bool:
    return (
        context := getattr(sys.modules.get(_CONTEXT_MODULE), "launch_context", None)
    ) is not None and context.has_begun


def _on_run() -> None:
    if os.getpid() != _rank_pid:
        _report_child("run")
    else:
        _on_run_in_rank()


def _on_step(*_: object) -> None:
    context = getattr(sys.modules.get(_CONTEXT_MODULE), "launch_context", None)
    if _has_run() or (context and context.is_probing):
        return
    callers = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe())}
    if os.getpid() != _rank_pid and callers & TRAINER_MODULES.keys():
        _report_child("framework")
    elif callers & _FABRIC_OPTIMIZERS:
        _report("framework", f"a Fabric optimizer made a step, so each group would train its own model: {_WRAP}")
    elif callers & _TUNERS:
        return
    elif os.getpid() == _rank_pid:
        _report("step", "")
    else:
        _report_child("long" if _time_in_child.add_update() else "child")


def _report_child(evidence: Evidence) -> None:
    program, _ = running_program()
    remedy = "call the training function directly, and set the number of ranks with --ranks-per-group"
    if program and not (_rank_pid or sys.modules["multiprocessing"].parent_process()):
        ranks = os.environ.get("WORLD_SIZE", "1")
        words = ["-m", program.target] if program.module_root else [program.target]
        words.append(f"--ranks-per-group={ranks}")
        if program.args:
            words += ["--", *program.args]
        remedy = f"use `outlast launch {shlex.join(words)}`"
    _report(evidence, f"the program trains in a child process, but only the launched one is fault-tolerant: {remedy}")


def _watch_rendezvous(module: Any) -> None:
    create_store = module._create_c10d_store
    join = module._rendezvous_helper

    def create_known_store(hostname: str, port: int, *args: Any, **kwargs: Any) -> Any:
        # As under torchrun, all ranks are clients of an existing store, so nothing would listen on another port.
        is_launchers = module._torchelastic_use_agent_store() and UNDER_TORCHRUN not in os.environ
        if is_launchers and not os.environ.get(STORE, "").endswith(f":{port}"):
            _report(
                "hang",
                f"the program sets up its own ranks on port {port}: expected those of --ranks-per-group; call the "
                "training function directly, with the RANK, WORLD_SIZE and MASTER_PORT that are in the environment, or "
                "through torch.multiprocessing.spawn with join=True",
            )
        return create_store(hostname, port, *args, **kwargs)

    def report_and_join(*args: Any, **kwargs: Any) -> Any:
        if os.getpid() != _rank_pid:
            _report("rendezvous", "")
        return join(*args, **kwargs)

    module._create_c10d_store = create_known_store
    module._rendezvous_helper = report_and_join


@functools.cache
def _report(evidence: Evidence, message: str) -> None:
    """Report to the rank once, and return unless it rejects the program with the message."""
    name = os.environ.get(RANK_SOCKET, "")
    if not _rank_pid and name.startswith(f"{os.getpid()}.") and evidence not in ("child", "rendezvous"):
        reject(message)  # `exec` has replaced the rank
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as rank:
        rank.settimeout(_TIMEOUT_S)
        rank.connect(f"\0{name}")
        rank.send(os.fsencode(f"{evidence} {message}"))
        if not rank.recv(1):  # the rank has exited
            os._exit(EXIT_REFUSED)
