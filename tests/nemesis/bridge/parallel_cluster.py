"""The cluster of a parallel seed."""

import time
from pathlib import Path

from perdure.protocol.exit_codes import ExitCode

from ...stubcuda.machine import StubMachine
from ..node import Node
from ..waiting import Stuck
from . import blames
from .cluster import BridgeCluster
from .schedule import Variant

STRAGGLER_THRESHOLD = 0.3
"""A busy machine makes no healthy rank this slow for several steps."""


class ParallelCluster(BridgeCluster):
    """Each node sees other stub GPUs, so that no two GPUs of the job have the same UUID."""

    def _make_gpus(self) -> StubMachine:
        gpus = super()._make_gpus()
        gpus.gpus = len(self.setup.nodes) * self.setup.ranks_per_node
        return gpus

    def _env_of(self, node: str) -> dict[str, str]:
        first = self.setup.nodes.index(node) * self.setup.ranks_per_node
        visible = range(first, first + self.setup.ranks_per_node)
        return self.env | {"CUDA_VISIBLE_DEVICES": ",".join(map(str, visible))}

    def prepare(self, variant: Variant) -> None:
        super().prepare(variant)
        for defect in Path("orders").glob("defect.*"):
            defect.unlink()

    def _settings(self) -> dict:
        options = super()._settings() | {"granularity": self.setup.granularity}
        if self.variant.swaps_stragglers:
            options["on-straggler"] = "swap"
            options["gpu-relative-perf-threshold"] = STRAGGLER_THRESHOLD
            options["gpu-individual-perf-threshold"] = STRAGGLER_THRESHOLD
        return options

    def start_agent(self, node: Node) -> None:
        """Do not start a job again that has given up on a result, which would only repeat its search."""
        for exit in self.history.exits:
            if exit.code in (ExitCode.RESUME_TO_DISAMBIGUATE, ExitCode.FAILED_VALIDATION):
                raise Stuck("a job that has replaced the faulty GPU")
        super().start_agent(node)

    def read_log(self) -> None:
        """Also add to the history whom the console and `perdure inspect` have blamed in the present training."""
        super().read_log()
        outputs = [path.read_text(errors="replace") for path in self.site.outputs.iterdir()]
        self.history.blames += blames.on_console("\n".join(outputs))
        attempts = 1 + len(list(self.run_dir.files.glob("attempt-*")))
        for attempt in range(1, attempts + 1):
            self.history.blames += blames.in_rounds(self._inspect("--json", f"--attempt={attempt}"))
        self.history.blames += blames.in_summary(self._inspect(), at=time.time())

    def _inspect(self, *flags: str) -> str:
        return self._run([self._perdure, "inspect", self.run_dir.path, *flags])
