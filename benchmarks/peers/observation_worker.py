"""Measures the cost of observation within one observed process. All times are CPU times in microseconds.

Arguments: the result's file, the pairs of blocks, the idle seconds, and the collectives of a step. A step also has a
batch of a DataLoader, a backward pass under DDP and an optimizer step.
"""

import json
import os
import sys
import time
import timeit
from pathlib import Path

import torch
import torch.distributed as dist

from perdure.protocol.patching.patches import Patches, ignored
from perdure.protocol.reports.observation import OBSERVED, TrainingSpan
from perdure.worker_runtime.rank.observer import process
from perdure.worker_runtime.rank.observer.restart_guard import RestartGuard
from perdure.worker_runtime.rank.observer.step_counter import StepCounter
from perdure.worker_runtime.shared.beat_page import W_PING, BeatPage

STEPS_PER_BLOCK = 3

out, pairs, idle_s, collectives = Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), int(sys.argv[4])
spans, words = os.environ[OBSERVED], BeatPage.attach(int(os.environ["PERDURE_BEAT_FD"])).words


def other_threads_us() -> float:
    return (time.process_time_ns() - time.thread_time_ns()) / 1000


def block_us(is_observed: bool) -> float:
    """Return the time of the fastest step of a block, because other processes only add time."""
    process.stop()
    if is_observed:
        os.environ[OBSERVED] = spans
        process.start()
    pinged_at = words[W_PING]
    step()  # Python specializes the calls of the changed functions again
    times = timeit.repeat(step, "import gc; gc.enable()", time.thread_time, STEPS_PER_BLOCK, number=1)
    assert (words[W_PING] != pinged_at) == is_observed
    return min(times) * 1e6


def step() -> None:
    loss = model(next(batches)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    for _ in range(collectives):
        dist.all_reduce(loss.detach())


def audit_event_us() -> float:
    return min(timeit.repeat("id(0)", timer=time.thread_time, number=10_000)) * 1e6 / 10_000


# The observer's thread wakes at a fixed interval, whatever the script does.
began = other_threads_us()
time.sleep(idle_s)
thread_us_per_s = (other_threads_us() - began) / idle_s

torch.set_num_threads(1)
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
batches = iter(torch.utils.data.DataLoader(torch.randn(8 * (pairs + 2) * (STEPS_PER_BLOCK + 1), 8), batch_size=4))
process._exclude_from_compile = ignored  # each start would extend the compiler's list, and take longer
block_us(False)
blocks = [{each: block_us(each) for each in (bool(pair % 2), not pair % 2)} for pair in range(pairs)]

# An audit hook cannot be removed. So the guard's cost is that of one event, times the events of a step.
without_guard = audit_event_us()
RestartGuard(1, [TrainingSpan(0, 0.0, 0.0, 0.0)], words, StepCounter(words), lambda message: False).install(Patches())
event_us, events = audit_event_us() - without_guard, []
sys.addaudithook(lambda event, arguments: events.append(event))
step()
figures = {"thread_us_per_s": thread_us_per_s, "guard_us": event_us * len(events)}
out.write_text(json.dumps({**figures, "observed": [b[True] for b in blocks], "alone": [b[False] for b in blocks]}))
dist.barrier()
os._exit(0)
