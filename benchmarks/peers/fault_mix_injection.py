"""What the trainers of fault_mix.py share: their arguments, their events, and the faults on stub GPUs."""

import argparse
import hashlib
import os
import signal
import time
from collections.abc import Iterable
from pathlib import Path

import torch
import torch.distributed as dist
from events import Events
from torch.distributed.tensor import DTensor

MID_STEP_S = 1.0
"""Precedes each fault, so that it arrives as in a long step: when the copies of the step before are complete."""
FOREVER_S = 3600


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--layout", required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--period", type=int, default=1)
    parser.add_argument("--step-seconds", type=float, default=0.0)
    parser.add_argument("--faults", nargs="*", default=[])
    return parser.parse_args()


def current_round() -> int:
    return int(os.environ.get("PERDURE_ROUND", "0"))


class Injector:
    """Causes each fault once, on the last rank, and reports the steps at which rounds begin and fail."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._events = Events(options.folder / "events.jsonl")
        self._faults = {number * options.period + 1: fault for number, fault in enumerate(options.faults, 1)}

    def begin_step(self, step: int) -> None:
        self._events.emit("step", finished=step - 1, round=current_round())
        time.sleep(self._options.step_seconds)

    def before_backward(self, step: int) -> None:
        fault = self._due_fault(step)
        if fault is None:
            return
        time.sleep(MID_STEP_S)
        if fault != "update":
            self._inject(fault, step)

    def after_update(self, step: int) -> None:
        if self._due_fault(step) == "update":
            self._inject("update", step)

    def end(self, parameters: Iterable[torch.Tensor]) -> None:
        digest = hashlib.sha256()
        for tensor in parameters:
            if isinstance(tensor, DTensor):
                tensor = tensor.to_local()
            digest.update(tensor.detach().float().cpu().numpy().tobytes())
        self._events.emit("ended", rank=dist.get_rank(), digest=digest.hexdigest())

    def _mark(self, step: int) -> Path:
        return self._options.folder / f"injected-{step}"

    def _due_fault(self, step: int) -> str | None:
        if dist.get_rank() != dist.get_world_size() - 1 or self._mark(step).exists():
            return None
        return self._faults.get(step)

    def _inject(self, fault: str, step: int) -> None:
        self._mark(step).touch()
        node = os.environ["PERDURE_NODE"]
        committed = self._options.folder.glob("save/iter_???????")
        stored = max((int(path.name.removeprefix("iter_")) for path in committed), default=0)
        self._events.emit("fault", fault=fault, finished=step - 1, stored=stored, node=node, round=current_round())
        cause(fault, node)


def cause(fault: str, node: str) -> None:
    from stubcuda import machine

    gpu = torch.cuda.current_device()
    match fault:
        case "sigkill" | "update":
            os.kill(os.getpid(), signal.SIGKILL)
        case "oom":
            torch.empty(1 << 40, device="cuda")
        case "network":
            machine.network_down()
        case "hang" | "node":  # fault_mix.py stops the node
            time.sleep(FOREVER_S)
        case "ecc":
            machine.ecc_error(gpu, node=node)
            machine.xid(gpu, 48, node=node)
            cause("sticky", node)
        case "sticky":
            torch._assert_async(torch.zeros((), device="cuda"))
        case "xid79":
            machine.xid(gpu, 79, node=node)
            machine.lost(gpu, node=node)
        case "gpu_abort":
            cause("xid79", node)
            os.abort()
        case "gpu_hang":
            machine.xid(gpu, 119, node=node)
            machine.needs_reset(gpu, node=node)
            torch.cuda._sleep(FOREVER_S * 10**9)
