"""What the scripts in this directory share: their options, their events and their faults. It imports no perdure.

A script's only argument is a JSON object with fields of `Options`. Its events go to `events.jsonl` in the directory
that the variable JOB_HOME names. benchmarks/gpu.py runs the same scripts with larger models.
"""

import hashlib
import json
import os
import signal
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

import torch

HOME = Path(os.environ["JOB_HOME"])
VOCABULARY = 8192
IS_SIMULATED = "STUBCUDA_DIR" in os.environ
LONG_KERNEL_CYCLES = 300 * 10**9
"""Over two minutes on any GPU."""
WAIT_S = 600


@dataclass
class Options:
    """A script's options.

    Attributes:
        faults: Maps a step to "KIND RANK". Each fault happens once in a directory, before the step's forward pass.
        has_atomics: For gpt.py: the forward pass also sums its activations with atomic additions.
        log_interval: A step in this interval reads its loss, and so waits for the GPU.
        waits: After its imports, the script waits for the file `start`.
        parallelism: For gpt.py: "ddp", "fsdp2" or "none".
        compile: For gpt.py: "blocks", "graphs" or "".
        blocks: For Bridge: the fields of its configuration by block, such as {"checkpoint": {"async_save": true}}.
    """

    steps: int = 40
    layers: int = 2
    width: int = 256
    sequence: int = 256
    batch: int = 2
    faults: dict[str, str] = field(default_factory=dict)
    is_deterministic: bool = True
    has_atomics: bool = False
    log_interval: int = 1
    waits: bool = False
    parallelism: str = "ddp"
    compile: str = ""
    workers: int = 0
    blocks: dict[str, dict[str, object]] = field(default_factory=dict)


OPTIONS = Options(**json.loads(sys.argv[1]))


def emit(kind, **fields):
    event = {"kind": kind, "t": time.monotonic(), "pid": os.getpid(), "rank": int(os.environ["RANK"]), **fields}
    with open(HOME / "events.jsonl", "a") as file:
        file.write(json.dumps(event) + "\n")


def wait_for_file(name):
    deadline = time.monotonic() + WAIT_S
    while not (HOME / name).exists():
        assert time.monotonic() < deadline, f"the file {name} has not appeared"
        time.sleep(0.02)


def begin():
    """Call this after the script's imports."""
    emit("imported")
    if OPTIONS.waits:
        wait_for_file("start")
    os.chdir(HOME)
    torch.use_deterministic_algorithms(OPTIONS.is_deterministic)
    if IS_SIMULATED:  # Dynamo traces, but the stub cannot run Triton's kernels
        torch.compiler.set_stance(force_backend="eager")


def inject_fault(step):
    """Inject the fault that is planned for this rank and step, if any."""
    kind, _, victim = OPTIONS.faults.get(str(step), "").partition(" ")
    done = HOME / f"fault-{step}"
    if victim != os.environ["RANK"] or done.exists():
        return
    torch.cuda.synchronize()
    done.touch()
    emit("fault", fault=kind, step=step)
    match kind:
        case "exception":
            raise ValueError("injected")
        case "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "assert":  # an index out of range, which spoils the CUDA context
            torch.zeros(4, device="cuda")[torch.tensor([9], device="cuda")].sum().item()
        case "memory":
            torch.empty(1 << 40, device="cuda")
        case "kernel":
            torch.cuda._sleep(LONG_KERNEL_CYCLES)
            torch.cuda.synchronize()
        case "preemption":  # the test sends the signal
            wait_for_file("preempted")
        case _:
            raise SystemExit(f"there is no fault {kind!r}")


def finish(model):
    """Report the digest of this rank's parameters, and the number of graphs that Dynamo has compiled."""
    digest = hashlib.sha256()
    for parameter in model.parameters():
        local = parameter.to_local() if hasattr(parameter, "to_local") else parameter
        assert local.isfinite().all()
        digest.update(local.detach().float().cpu().numpy())
    emit("finished", digest=digest.hexdigest(), graphs=torch._dynamo.utils.counters["stats"]["unique_graphs"])
