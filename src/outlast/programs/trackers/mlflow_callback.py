"""Keeps an outage of MLflow from blocking a new leader of a transformers script.

`MLflowCallback` sends its metrics in the background, so a plain script trains on during an outage. But a process that
has no open MLflow run yet retries for minutes and then fails. Such a process keeps its metrics until the server
answers.
"""

import copy
import functools
import os
import ssl
import time
import urllib.error
import urllib.request
from collections import deque
from concurrent.futures import Future, wait
from typing import Any

from outlast.utils.background import DaemonThreadPool
from outlast.utils.messages.log import logger

ANSWER_TIMEOUT_S = 5.0
"""How long training waits for the server's first answer."""
RETRY_INTERVAL_S = 15.0
MAX_QUEUED_LOGS = 10_000
"""How many calls of `on_log` are kept. Beyond that, the oldest are dropped."""


class _Outage:
    """Asks the tracking server whether it is available, and holds what this process couldn't send.

    Attributes:
        lacks_setup: Whether the callback's `setup` was put off.
        logs: The trainer's state and the values of each call of `on_log` that was put off.
    """

    def __init__(self) -> None:
        self.lacks_setup = False
        self.logs = deque[tuple[Any, dict[str, Any]]](maxlen=MAX_QUEUED_LOGS)
        self._threads = DaemonThreadPool("mlflow", max_workers=1)
        self._answer: Future[bool] | None = None
        self._asked_at_s = 0.0

    def blocks(self, mlflow: Any, may_wait: bool = False) -> bool:
        """Return whether a call would have to open a run on a server that doesn't answer.

        Only the first call of an outage waits for the server, and those with `may_wait`.
        """
        if mlflow.active_run():
            return False
        url = str(mlflow.get_tracking_uri() if mlflow.is_tracking_uri_set() else os.getenv("MLFLOW_TRACKING_URI"))
        if not url.startswith(("http://", "https://")):
            return False
        is_first = self._answer is None
        if self._answer is None or (not self._has_answered() and (may_wait or self._is_retry_due())):
            self._answer = self._threads.submit(_is_available, url)
            self._asked_at_s = time.monotonic()
            wait([self._answer], ANSWER_TIMEOUT_S if is_first or may_wait else 0.0)
        if self._has_answered():
            self._answer = None
            return False
        if is_first:
            logger.info("notice: MLflow doesn't answer, so training continues, and its metrics are sent later")
        return True

    def _has_answered(self) -> bool:
        return bool(self._answer and self._answer.done() and self._answer.result())

    def _is_retry_due(self) -> bool:
        return time.monotonic() > self._asked_at_s + RETRY_INTERVAL_S


def _is_available(url: str) -> bool:
    """Return whether a server answers. A demand for credentials or an unknown certificate is the client's business."""
    try:
        with urllib.request.urlopen(f"{url.rstrip('/')}/health", timeout=ANSWER_TIMEOUT_S):
            return True
    except urllib.error.HTTPError as error:
        return error.code < 500
    except Exception as error:
        cause = getattr(error, "reason", error)
        return not isinstance(cause, OSError) or isinstance(cause, ssl.SSLError) or "@" in url


def defer_during_outages(module: Any) -> None:
    """Patch the `MLflowCallback` in transformers' module of integrations."""
    callback_class = module.MLflowCallback
    setup = callback_class.setup
    on_log = callback_class.on_log
    on_save = callback_class.on_save
    on_train_end = callback_class.on_train_end
    outage = _Outage()

    def catch_up(callback: Any, args: Any, state: Any, control: Any, model: Any) -> None:
        if outage.lacks_setup:
            outage.lacks_setup = False
            setup(callback, args, state, model)
        while outage.logs:
            earlier_state, logs = outage.logs.popleft()
            on_log(callback, args, earlier_state, control, logs, model=model)

    @functools.wraps(setup)
    def set_up_unless_blocked(callback: Any, args: Any, state: Any, model: Any) -> None:
        outage.lacks_setup = state.is_world_process_zero and outage.blocks(callback._ml_flow)
        if outage.lacks_setup:  # as a follower, which reads the settings and contacts nothing
            state = copy.copy(state)
            state.is_world_process_zero = False
        setup(callback, args, state, model)

    @functools.wraps(on_log)
    def log_or_queue(callback: Any, args: Any, state: Any, control: Any, logs: Any, **kwargs: Any) -> Any:
        if state.is_world_process_zero:
            if outage.blocks(callback._ml_flow):
                outage.logs.append((copy.copy(state), dict(logs)))
                return None
            catch_up(callback, args, state, control, kwargs.get("model"))
        return on_log(callback, args, state, control, logs, **kwargs)

    @functools.wraps(on_save)
    def save_unless_deferred(*args: Any, **kwargs: Any) -> Any:
        return None if outage.lacks_setup or outage.logs else on_save(*args, **kwargs)

    @functools.wraps(on_train_end)
    def end_after_last_attempt(callback: Any, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        if state.is_world_process_zero and (outage.lacks_setup or outage.logs):
            if outage.blocks(callback._ml_flow, may_wait=True):
                logger.warning("warning: MLflow still doesn't answer, so it lacks the metrics of this group")
            else:
                catch_up(callback, args, state, control, kwargs.get("model"))
        return on_train_end(callback, args, state, control, **kwargs)

    callback_class.setup = set_up_unless_blocked
    callback_class.on_log = log_or_queue
    callback_class.on_save = save_unless_deferred
    callback_class.on_train_end = end_after_last_attempt
