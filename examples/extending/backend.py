"""A custom metric logger that writes the latest values for the Prometheus node exporter's textfile collector."""

import re
from collections.abc import Mapping
from pathlib import Path

from outlast.trainer.backends import Backend
from outlast.trainer.config import Metrics


class Prometheus(Backend):
    """Run with `outlast train --metrics.backends examples.extending.backend:Prometheus`."""

    def __init__(self, run_dir: Path, config: Metrics) -> None:
        self.file = run_dir / "outlast.prom"
        self.latest: dict[str, float] = {}

    def scalars(self, step: int, values: Mapping[str, float]) -> None:
        self.latest |= {"step": step, **values}
        lines = [f"outlast_{re.sub(r'[^a-z_]', '_', name)} {value}\n" for name, value in self.latest.items()]
        self.file.write_text("".join(lines))
