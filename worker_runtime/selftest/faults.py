"""The faults that a rank of a self-test injects into itself."""

import os
import signal
import time
from typing import NoReturn

import torch

from ..agent.processes import tree
from .cases import MARK, InjectedKind

POLL_S = 0.02


class SelftestFault(RuntimeError):
    """Raised on purpose by `perdure selftest`."""


def inject(fault: InjectedKind, device: torch.device) -> NoReturn:
    match fault:
        case "exception":
            raise SelftestFault("injected")
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "hang":
            idle()
        case "oom":
            torch.empty(1 << 46, dtype=torch.uint8, device=device)
        case "sticky":
            # An index out of range trips a device-side assertion, which ruins the CUDA context. The driver reports
            # that as an error of the application, so the health checks exclude no GPU for it.
            torch.zeros(1, device=device)[torch.full((1,), 7, device=device)].item()
        case "node-loss":
            tree.kill_all(lambda: tree.marked((f"{MARK}={os.environ[MARK]}".encode(),)))
            os.kill(os.getpid(), signal.SIGKILL)
    raise RuntimeError(f"the fault {fault!r} had no effect")


def idle() -> NoReturn:
    while True:
        time.sleep(POLL_S)
