"""Notices when Dynamo compiles, or Triton compiles or autotunes, so that this isn't taken for a hang."""

import functools
import math
import sys
import time
from collections.abc import Callable
from typing import Any

from outlast.utils.import_hooks import when_imported


class CompilationTracker:
    """Reports the monotonic time until which this process has compiled: infinity while it does, and 0 if it hasn't."""

    def __init__(self, report: Callable[[float], None]) -> None:
        self._report = report
        self._active = set[str]()
        self._dynamo_callbacks = self._callback("Dynamo", True), self._callback("Dynamo", False)
        when_imported("triton.compiler", self._watch_kernels)
        when_imported("triton.testing", self._watch_autotuner)

    def reset(self) -> None:
        """Forget earlier compilations."""
        self._active.clear()
        self._report(0.0)
        self.watch_dynamo()

    def watch_dynamo(self) -> None:
        """Register with Dynamo, if that is imported and doesn't have the callbacks."""
        (on_start, on_end) = self._dynamo_callbacks
        dynamo = sys.modules.get("torch._dynamo.callback")
        if dynamo and on_start not in dynamo.callback_handler.start_callbacks:  # torch.compiler.reset() removes it
            dynamo.on_compile_start(on_start)
            dynamo.on_compile_end(on_end)

    def _record(self, source: str, is_active: bool) -> None:
        (self._active.add if is_active else self._active.discard)(source)
        self._report(math.inf if self._active else time.monotonic())

    def _callback(self, source: str, is_start: bool, previous: Any = None) -> Callable[..., Any]:
        def callback(*args: Any, **kwargs: Any) -> Any:
            self._record(source, is_start)
            return previous and previous(*args, **kwargs)

        return callback

    def _watch_kernels(self, package: Any) -> None:
        """Wrap Triton's `compile`. With one of its JIT hooks set, a kernel fails unless JSON can hold its constants."""
        original = package.compile

        @functools.wraps(original)
        def compile_kernel(*args: Any, **kwargs: Any) -> Any:
            self._record("Triton", True)
            try:
                return original(*args, **kwargs)
            finally:
                self._record("Triton", False)

        package.compile = package.compiler.compile = compile_kernel  # pickle looks it up where it was defined

    def _watch_autotuner(self, testing: Any) -> None:
        """Count each timing of a candidate kernel as a moment of compilation. Triton has no callback for that."""
        testing.do_bench = functools.wraps(testing.do_bench)(self._callback("autotuner", False, testing.do_bench))
