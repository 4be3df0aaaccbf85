"""Looks after the processes in which Megatron writes checkpoints. Even a synchronous save uses some.

- A scheduler sends its signal to every process. A worker that died of it would make the last save wait forever.
- A worker that outlived its round would write into a directory that the next round is about to write again. So it is
  killed at once. Its checkpoint has not been committed, and no round would commit it.
- A killed worker does not release the rank's GPU memory, so the rank does that (see `shared_tensors.py`).
- A worker that has died stays recorded, so that `worker_watch.py` finds it. So does a request that could not be sent.
"""

import inspect
import multiprocessing
import os
import signal
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from multiprocessing import resource_tracker
from multiprocessing.process import BaseProcess
from multiprocessing.queues import Queue
from pathlib import Path
from typing import Any
from unittest import mock

from .....protocol.host.notes import described
from .....protocol.host.text import signal_name
from .....protocol.patching.patches import fields_of, imported_value
from ...protocols import SaveQueue
from .save_lines import print_scheduling
from .shared_tensors import record_shared_tensors, release_shared_tensors

OPTIONAL_INTERNALS = ("_persistent_process",)
STOP_SIGNALS = (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
RESULT_QUEUES = (
    "megatron.core.dist_checkpointing.strategies.filesystem_async",
    "nvidia_resiliency_ext.checkpointing.async_ckpt.filesystem_async",
)
"""The modules whose global `_results_queue` lives in one of the workers."""
CORE_QUEUES = "megatron.core.dist_checkpointing.strategies.async_utils"
KILL_LIMIT_S = 5.0
REQUEST = "async_request"
"""The parameter of `schedule_async_save` in both frameworks."""

_workers: set[BaseProcess] = set()
_send_errors: list[str] = []


@dataclass(frozen=True)
class Death:
    """The end of a worker. `code` is its exit code, or the negative number of a signal.

    send_error: Why a request has not reached the worker. It may be alive, but counts as having failed by itself.
    """

    pid: int | None
    code: int
    send_error: str | None = None

    @property
    def is_by_signal(self) -> bool:
        return self.code < 0

    def __str__(self) -> str:
        if self.send_error is not None:
            return f"a request has not reached Megatron's save worker ({self.send_error})"
        worker = f"Megatron's save worker (pid {self.pid})"
        if self.is_by_signal:
            return f"{worker} was killed by {signal_name(-self.code)}"
        return f"{worker} has exited with code {self.code}"


def first_death() -> Death | None:
    """Return the end of a failed worker. A signal comes first, because it makes the other workers fail."""
    deaths = [Death(worker.pid, worker.exitcode) for worker in _workers if worker.exitcode]
    deaths += [Death(pid=None, code=1, send_error=error) for error in _send_errors]
    return min(deaths, key=lambda death: death.code, default=None)


def note_send_error(error: Exception, request: object) -> None:
    """Take the error of a queue's thread, which would only print it. Sending tensors needs room in /dev/shm."""
    traceback.print_exception(error)
    _send_errors.append(described(error))


def track_persistent_worker(queue: SaveQueue) -> None:
    """Record the worker of Megatron's `AsyncCallsQueue`, if it has one."""
    caller = getattr(queue, "persistent_caller", None)
    if (worker := getattr(caller, "process", None)) is not None:
        _workers.add(worker)


def tracking_workers(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call `function`, and record the processes that it starts. They inherit a mask that blocks the stop signals."""
    resource_tracker.ensure_running()  # its start would unblock SIGTERM
    before = set(multiprocessing.active_children())
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        return function(*args, **kwargs)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        _workers.difference_update([worker for worker in _workers if worker.exitcode == 0])
        _workers.update(set(multiprocessing.active_children()) - before)


def schedule_async_save(original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Finalize a local checkpoint of perdure at once. It needs no worker, and Megatron's would ignore the request."""
    call = inspect.signature(original).bind(*args, **kwargs)
    request = call.arguments[REQUEST]
    if getattr(request.async_fn, "__module__", "").startswith("perdure."):
        for finalize in request.finalize_fns:
            finalize()
    else:
        _copy_cpu_tensors(getattr(getattr(request, "preload_fn", None), "args", ()))
        record_shared_tensors()
        print_scheduling()
        call.arguments[REQUEST] = _awaiting_own_gpu(request)
        original(*call.args, **call.kwargs)


def _awaiting_own_gpu(request: Any) -> Any:
    """Return a request whose worker waits for the copies from this rank's GPU before it writes them.

    The worker takes its GPU to be the rank modulo the number of GPUs, and synchronizes only that one. That is wrong for
    a hot spare on the same node, and if a node has more GPUs than ranks. It would write tensors that have not arrived.
    """
    torch = import_module("torch")
    preload = getattr(request, "preload_fn", None)
    if preload is None or not torch.cuda.is_initialized():
        return request
    device = torch.cuda.current_device()
    if device == torch.distributed.get_rank() % torch.cuda.device_count():
        return request
    return request._replace(preload_fn=partial(_preload_and_wait, preload, device))


def _preload_and_wait(preload: Callable[[], object], device: int) -> object:
    """Runs in the worker, which has no CUDA context if the rank has copied the tensors itself."""
    copies = preload()
    cuda = import_module("torch").cuda
    if cuda.is_initialized():
        cuda.synchronize(device)
    return copies


def _copy_cpu_tensors(node: Any) -> None:
    """Copy the CPU tensors in the lists of `(item, tensor)` pairs that a request will write.

    Megatron takes its copy by moving tensors to the CPU. One that is already there, such as offloaded optimizer
    state, would be shared with the worker, and training would change it during the write.
    """
    kind = type(node).__name__
    entries: Any = node if kind in ("list", "tuple") else ()
    for at, entry in enumerate(entries):
        match entry:
            case (item, tensor) if kind == "list" and getattr(tensor, "is_cpu", False):
                entries[at] = item, tensor.clone()
            case _:
                _copy_cpu_tensors(entry)


def kill_workers(queue: SaveQueue | None) -> None:
    """Kill the recorded processes and their children. `queue` is Megatron's `AsyncCallsQueue`, or None."""
    for name in RESULT_QUEUES:
        if (results := getattr(sys.modules.get(name), "_results_queue", None)) is not None:
            results._manager.shutdown()  # it removes its temporary directory, which a kill would leave behind
            vars(sys.modules[name])["_results_queue"] = None
    _send_errors.clear()
    while _workers:
        worker = _workers.pop()
        if worker.pid is not None and worker.is_alive():
            _kill_tree(worker.pid)
            worker.join(KILL_LIMIT_S)
    if queue is not None:
        _abandon(queue)


def _abandon(queue: SaveQueue) -> None:
    """Close Megatron's queue without a process group, and keep its leftovers from waiting for the dead workers."""
    caller = getattr(queue, "persistent_caller", None)
    worker = getattr(caller, "process", None)
    with mock.patch("torch.distributed.get_rank", return_value=int(os.environ.get("RANK", 0))):  # for a log line
        queue.close(abort=True)
    getattr(queue, "async_calls", []).clear()  # the queue's destructor would finalize these unfinished saves
    if imported_value(CORE_QUEUES, "PersistentAsyncCaller._persistent_process") is not None:
        # megatron-core 0.19 forgets its worker only if that has had a request.
        imported_value(CORE_QUEUES, "PersistentAsyncCaller")._persistent_process = None
    if caller is None:
        return
    caller.close = mock.Mock()  # its destructor calls this again
    for channel in fields_of(caller).values():
        if isinstance(channel, Queue):
            channel.cancel_join_thread()
            if worker is None or not worker.is_alive():
                release_shared_tensors(channel)


def _kill_tree(pid: int) -> None:
    with suppress(OSError):  # the process has exited
        os.kill(pid, signal.SIGSTOP)  # so that it starts no further child
        for task in Path(f"/proc/{pid}/task").iterdir():
            for child in (task / "children").read_text().split():
                _kill_tree(int(child))
    with suppress(OSError):
        os.kill(pid, signal.SIGKILL)
