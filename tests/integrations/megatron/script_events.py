"""What the scripts for Slurm have in common: their data, their reports, and the events that they cause.

A script's only argument is a JSON list of "kind:rank:step" strings. A callback causes each of these events, once per
working directory. A run without events is the reference, which needs neither checkpoints nor restarts.

With "barrier:step", all ranks reach that step before its events.

If the variable IN_PROCESS is 1, the script turns on Megatron's in-process restart. If RESHARDABLE is 1, it saves the
optimizer in the fully reshardable format.
"""

import hashlib
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from megatron.core.datasets.indexed_dataset import IndexedDatasetBuilder

EVENTS = json.loads(sys.argv[1])
IN_PROCESS = os.environ.get("IN_PROCESS") == "1"
RESHARDABLE = os.environ.get("RESHARDABLE") == "1"
FOREVER_S = 3600
LONG_STEP_S = 10
"""Makes the unsaved steps worth a checkpoint even on a busy machine."""


def corpus():
    """Write a small indexed data set, and return its prefix. Every process writes the same bytes."""
    own = f"corpus{os.getpid()}"
    builder = IndexedDatasetBuilder(f"{own}.bin")
    for document in torch.randint(40, (400, 50), generator=torch.Generator().manual_seed(0)):
        builder.add_document(document, [len(document)])
    builder.finalize(f"{own}.idx")
    for suffix in ("bin", "idx"):
        os.replace(f"{own}.{suffix}", f"corpus.{suffix}")
    return os.path.abspath("corpus")


def report(word, step, context, **more):
    parameters = [each for chunk in context.model for each in chunk.parameters()]
    values = b"".join(each.detach().float().cpu().numpy().tobytes() for each in parameters)
    facts = {
        "word": word,
        "rank": torch.distributed.get_rank(),
        "step": step,
        "weights": hashlib.sha256(values).hexdigest(),
        "pid": os.getpid(),
        "node": os.environ["SLURMD_NODENAME"],
        "chunks": len(context.model),
        "setup": [
            torch.distributed.get_backend(),
            parameters[0].device.type,
            str(parameters[0].dtype),
            context.optimizer.config.use_distributed_optimizer,
        ],
    }
    with open("reports.jsonl", "a") as file:
        file.write(json.dumps(facts | more) + "\n")


def is_due(kind, step):
    """Return whether the event is due. If so, leave a file with its name, which holds the name of this node."""
    event = f"{kind}:{torch.distributed.get_rank()}:{step}"
    if event not in EVENTS or os.path.exists(event):
        return False
    Path(event).write_text(os.environ["SLURMD_NODENAME"])
    return True


def wait_for(path):
    deadline = time.monotonic() + FOREVER_S
    while not os.path.exists(path) and time.monotonic() < deadline:
        time.sleep(0.02)


def before_step(step):
    if f"barrier:{step}" in EVENTS:
        torch.distributed.barrier()
    if is_due("hang", step):
        time.sleep(FOREVER_S)
    if is_due("hold", step):
        wait_for(f"continue:{step}")
    if is_due("kill", step):
        os.kill(os.getpid(), signal.SIGKILL)
    # The script's own metric, for which the other rank waits. With virtual stages, it would otherwise run ahead, and
    # timing would decide whether it sends to a dead peer, which makes its process unfit for another round.
    metric = torch.ones(1, device="cuda")
    torch.distributed.all_reduce(metric)
    metric.item()
    if is_due("raise", step):
        raise RuntimeError("on purpose")
    if is_due("sticky", step):
        torch.zeros(1, device="cuda")[torch.tensor([5], device="cuda")]  # a kernel's assertion fails
        torch.cuda.synchronize()  # otherwise a destructor may meet the error first, and abort the process
    if is_due("slow", step):
        time.sleep(LONG_STEP_S)


def in_evaluation(step):
    if is_due("hold_in_evaluation", step):
        wait_for(f"continue:{step}")
    if is_due("raise_in_evaluation", step):
        raise RuntimeError("on purpose")
