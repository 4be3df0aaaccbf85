"""The ranks' part of the sweep: interrupts a round at a chosen line. Only trainers import this module.

`test_sweep.py` explains the method. A trainer imports this module, and calls `begin_step` first in each step. What a
round does depends only on its index: the first two record the lines that they run, and the others follow the plan.
"""

import _signal
import hashlib
import json
import os
import signal
import sys
import threading
import time

import torch
from gpu_kit import own_gpu
from trainer_kit import FOLDER, emit, set_flag, wait_flag

from perdure.protocol.messages.agent_rank import Raised
from perdure.worker_runtime.rank.round_run import RoundRun

MONITORING = sys.monitoring
TOOL = 4
INTERRUPTS = range(signal.SIGRTMIN, signal.SIGRTMAX + 1)
WAIT_S = 5.0
"""How long a line waits for the interrupt. The thread that requests it may need a lock which that line holds."""
REFERENCE_STEPS = int(os.environ.get("SWEEP_REFERENCE", 0))
"""The length of the undisturbed run, or 0 in the sweep itself."""

MONITORING.use_tool_id(TOOL, "sweep")


class Current:
    """The round that this process is in."""

    run = None
    plan = {}
    steps = -1
    """The steps that the round has finished, or -1 before it has begun one."""
    lines = {}


def _train(run, function, round):
    """Replaces `RoundRun._train`, so that the sweep also covers the set-up of perdure's adapters."""
    _begin_round(run, round)
    try:
        return real_train(run, function, round)
    finally:
        _watch(None)


real_train = RoundRun._train
RoundRun._train = _train


def _begin_round(run, round):
    set_flag(f"began-{round.index}")
    Current.run = run
    Current.steps = -1
    Current.plan = _plan_of(round)
    memory = {"allocated": 0, "reserved": 0}
    if torch.cuda.is_initialized():
        memory["allocated"] = torch.cuda.memory_allocated(own_gpu())
        memory["reserved"] = torch.cuda.memory_reserved(own_gpu())
    emit("entered", round, **memory)
    _begin_phase(round, "setup")


def _plan_of(round):
    if REFERENCE_STEPS:
        return {"steps": REFERENCE_STEPS, "end": "exit"}
    if round.index < 2:
        return {"record": True, "rank": 0, "steps": 2, "end": "raise"}
    wait_flag("planned")
    plans = json.loads((FOLDER / "plan.json").read_text())
    return plans[round.index - 2] if round.index - 2 < len(plans) else {}


def begin_step(round, step, tensors):
    """Report the bits of this rank's `tensors` before `step`, and end the round if its plan says so.

    Returns whether the trainer must end the training.
    """
    Current.steps += 1
    if Current.steps == 0:
        return False  # the set-up lasts until the end of the first step
    _watch(None)
    content = b"".join(each.detach().flatten().view(torch.uint8).cpu().numpy().tobytes() for each in tensors)
    # Behind an aborted collective the values are garbage, and the round is over anyway.
    if Current.run.call.wanted is None:
        emit("step", round, step=step, bits=hashlib.sha256(content).hexdigest()[:16])
    plan = Current.plan
    if plan.get("record") and Current.steps <= 2:
        phase = "setup" if Current.steps == 1 else "step"
        (FOLDER / f"lines-{round.index}-{round.rank}-{phase}").write_text("\n".join(Current.lines))
    if Current.steps == 1:
        _begin_phase(round, "step")
    is_last = Current.steps == plan.get("steps")
    if is_last and plan["end"] != "exit":
        _end_round(round, plan)
    return is_last


def _end_round(round, plan):
    """End a round that no interrupt has ended, once both ranks have reported its steps."""
    set_flag(f"done-{round.index}-{round.rank}")
    if round.rank == plan["rank"]:
        wait_flag(f"done-{round.index}-{1 - round.rank}")
        if plan["end"] == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        _report_fault()
    wait_flag("never")


def _report_fault():
    """Make the controller end the round. This rank is then interrupted as if another one had failed."""
    run = Current.run
    error = type(f"Sweep{run.enter.round}", (Exception,), {})()
    runtime = run._runtime
    runtime.link.send(Raised(runtime.faults.exception(error, run.enter.round, runtime.pinged_step())))


def _begin_phase(round, phase):
    plan = Current.plan
    if plan.get("record"):
        Current.lines = {}
        _watch(_record_line)
    elif plan.get("phase") == phase and plan["rank"] == round.rank:
        _watch(__exit__)


def _watch(callback):
    MONITORING.register_callback(TOOL, MONITORING.events.LINE, callback)
    MONITORING.set_events(TOOL, MONITORING.events.NO_EVENTS if callback is None else MONITORING.events.LINE)
    MONITORING.restart_events()


def _trains():
    """Return whether this is the main thread or one of autograd's."""
    return threading.get_ident() == threading.main_thread().ident or torch._C._current_graph_task_id() != -1


def _record_line(code, line):
    if not _trains():
        return None
    frame = sys._getframe(1)
    while frame is not None:
        # An import is never interrupted, and its lines would outnumber all others.
        if frame.f_code.co_filename.startswith("<frozen importlib") or frame.f_code is begin_step.__code__:
            return None
        frame = frame.f_back
    if code.co_filename != __file__:
        Current.lines[f"{code.co_filename}:{line}"] = None
    return MONITORING.DISABLE


def __exit__(code, line):
    """Wait at the planned line until the interrupt is pending.

    perdure never raises an interrupt in a function of this name, but at the first safe point after it. So the interrupt
    lands where a signal that arrives at the start of that line would put it.
    """
    plan, call = Current.plan, Current.run.call
    if f"{code.co_filename}:{line}" != plan["line"]:
        return MONITORING.DISABLE
    if not _trains():
        return None
    MONITORING.set_events(TOOL, MONITORING.events.NO_EVENTS)
    blocked = _signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTS)
    emit("reached", index=call.index)
    _report_fault()
    deadline = time.monotonic() + WAIT_S
    while not _has_arrived(call, after_abort=plan["after_abort"]) and time.monotonic() < deadline:
        time.sleep(0.002)
    _signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
    return None


def _has_arrived(call, *, after_abort):
    if call.wanted is None:
        return False
    if call.depth or call.shielded_until:
        return True  # neither a signal nor the abort comes before the end of this block
    return Current.run._deadlines.aborted if after_abort else call.kicks > 0
