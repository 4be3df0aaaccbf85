"""Tests the measurement of waits for late ranks, for the data loader and for the garbage collector."""

import _thread
import gc
import signal
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any

import pytest

from perdure.protocol.settings import Settings
from perdure.worker_runtime.collectives.hooks import TorchHooks
from perdure.worker_runtime.collectives.waits import Waits
from perdure.worker_runtime.shared.beat_page import W_COLLECTING, W_LOADING, W_WAITED, BeatPage

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # torch warns about other packages on import
    import torch
    import torch.distributed as dist
    from torch._C._distributed_c10d import _register_work
    from torch.distributed._functional_collectives import AsyncCollectiveTensor
    from torch.utils.data import DataLoader, Dataset

LATE_S = 0.2


@pytest.fixture
def page() -> Iterator[BeatPage]:
    page = BeatPage.create()
    page.begin_round(0, Settings())
    waits = Waits(page)
    hooks = TorchHooks(makers=waits.makers)
    before = dist.Work.wait, torch.autograd._engine_run_backward
    hooks.install()
    waits.install()
    yield page
    waits.remove()
    hooks.remove()
    assert (dist.Work.wait, torch.autograd._engine_run_backward) == before
    page.close()


@pytest.fixture
def be_late(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Returns LATE_S after the main thread has begun its next wait, however late that is itself."""
    begun = threading.Semaphore(0)

    def clock() -> int:
        now = time.monotonic_ns()
        if sys._getframe(1).f_code.co_name in ("wait", "note"):
            begun.release()
        return now

    def be_late() -> None:
        assert begun.acquire(timeout=30)
        time.sleep(LATE_S)

    monkeypatch.setattr(sys.modules[Waits.__module__], "monotonic_ns", clock)
    return be_late


def seconds(page: BeatPage, word: int) -> float:
    return page.words[word] / 1e9


def group(store: dist.Store, rank: int) -> dist.ProcessGroupGloo:
    return dist.ProcessGroupGloo(store, rank, 2, timedelta(seconds=30))


def test_the_late_rank_does_not_wait(page: BeatPage, be_late: Callable[[], None]) -> None:
    """The late rank is another thread, whose waits must not count for the main thread."""
    store = dist.HashStore()

    def come_late() -> None:
        late = group(store, 1)
        be_late()
        late.allreduce([torch.ones(1)]).wait()
        time.sleep(LATE_S)
        late.allreduce([torch.ones(1)]).wait()

    with ThreadPoolExecutor() as pool:
        other = pool.submit(come_late)
        own = group(store, 0)
        page.words[W_WAITED] = 0
        own.allreduce([torch.ones(1)]).wait()
        waited = seconds(page, W_WAITED)
        assert waited > 0
        time.sleep(3 * LATE_S)
        began = time.monotonic()
        own.allreduce([torch.ones(1)]).wait()
        took = time.monotonic() - began
        other.result(30)
    assert LATE_S / 2 < seconds(page, W_WAITED) <= waited + took


def test_waits_within_torch_count_as_well(page: BeatPage, be_late: Callable[[], None]) -> None:
    """Covers DistributedDataParallel's broadcast of buffers, and the first use of a DTensor result."""
    store = dist.HashStore()

    def come_late() -> None:
        late = _whole_group(store, 1)
        be_late()
        dist._broadcast_coalesced(late, [torch.ones(1)], 1, 0)
        be_late()
        late.allreduce([torch.ones(1)]).wait()

    with ThreadPoolExecutor() as pool:
        other = pool.submit(come_late)
        own = _whole_group(store, 0)
        page.words[W_WAITED] = 0
        dist._broadcast_coalesced(own, [torch.ones(1)], 1, 0)
        waited = seconds(page, W_WAITED)
        assert waited > LATE_S / 2
        counted = torch.ones(1)
        _register_work(counted, own.allreduce([counted]))
        assert AsyncCollectiveTensor(counted).trigger_wait() == 2
        other.result(30)
    assert seconds(page, W_WAITED) > waited + LATE_S / 2


def _whole_group(store: dist.Store, rank: int) -> dist.ProcessGroup:
    whole = dist.ProcessGroup(store, rank, 2)
    kind = dist.ProcessGroup.BackendType.GLOO
    whole._set_default_backend(kind)
    whole._register_backend(torch.device("cpu"), kind, group(store, rank))
    return whole


def test_autograds_final_callbacks_count_as_waiting(page: BeatPage) -> None:
    """As DistributedDataParallel does for its last buckets."""

    def work(gradient: torch.Tensor) -> None:
        time.sleep(LATE_S)
        torch.autograd.Variable._execution_engine.queue_callback(lambda: time.sleep(3 * LATE_S))

    weight = torch.ones(1, requires_grad=True)
    weight.register_hook(work)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        began = time.monotonic()
        (weight * 2).sum().backward()
        took = time.monotonic() - began
    finally:
        dist.destroy_process_group()
    assert 3 * LATE_S <= seconds(page, W_WAITED) <= took - LATE_S
    assert weight.grad == 2


def test_a_collective_at_the_end_of_autograd_is_waited_for_once(page: BeatPage, be_late: Callable[[], None]) -> None:
    """As FSDP does for its last gradients."""
    store = dist.HashStore()

    def come_late() -> None:
        late = group(store, 1)
        be_late()
        late.allreduce([torch.ones(1)]).wait()

    def reduce(gradient: torch.Tensor) -> None:
        torch.autograd.Variable._execution_engine.queue_callback(lambda: own.allreduce([torch.ones(1)]).wait())

    weight = torch.ones(1, requires_grad=True)
    weight.register_hook(reduce)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        with ThreadPoolExecutor() as pool:
            other = pool.submit(come_late)
            own = group(store, 0)
            page.words[W_WAITED] = 0
            began = time.monotonic()
            weight.sum().backward()
            took = time.monotonic() - began
            other.result(30)
    finally:
        dist.destroy_process_group()
    assert LATE_S < seconds(page, W_WAITED) <= took


def test_autograd_does_not_wait_without_a_process_group(page: BeatPage) -> None:
    weight = torch.ones(1, requires_grad=True)
    (weight * 2).sum().backward()
    assert page.words[W_WAITED] == 0


def test_the_data_loader_is_waited_for(page: BeatPage) -> None:
    began = time.monotonic()
    assert [int(each) for each in DataLoader(SlowData(), batch_size=None)] == [0, 1]
    assert 2 * LATE_S <= seconds(page, W_LOADING) <= time.monotonic() - began


def test_garbage_collection_is_measured(page: BeatPage) -> None:
    gc.collect()
    assert 0 < seconds(page, W_COLLECTING) < 30


def test_the_exception_of_a_signal_handler_is_not_lost_in_a_garbage_collection(page: BeatPage) -> None:
    class Cycle:
        __del__ = staticmethod(partial(_thread.interrupt_main, signal.SIGUSR1))  # leaves the signal pending

    def collect() -> None:
        cycle: Any = Cycle()
        cycle.itself = cycle
        del cycle
        gc.collect()

    others, gc.callbacks[:] = gc.callbacks[:-1], gc.callbacks[-1:]
    former = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(75))
    try:
        with pytest.raises(SystemExit):
            collect()
    finally:
        signal.signal(signal.SIGUSR1, former)
        gc.callbacks[:0] = others


def test_a_garbage_collection_in_another_thread_is_not_measured(page: BeatPage) -> None:
    with ThreadPoolExecutor(1) as pool:
        gc.disable()
        try:
            before = page.words[W_COLLECTING]
            pool.submit(gc.collect).result()
            assert page.words[W_COLLECTING] == before
        finally:
            gc.enable()


class SlowData(Dataset[int]):
    def __len__(self) -> int:
        return 2

    def __getitem__(self, index: int) -> int:
        time.sleep(LATE_S)
        return index


def test_a_group_written_in_python_can_still_call_its_base_class(page: BeatPage) -> None:
    class Group(dist.ProcessGroup):
        def allreduce(self, tensors, opts):
            return super().allreduce(tensors, opts)

    with pytest.raises(RuntimeError, match="No backend type associated with device type cpu"):
        Group(0, 1).allreduce([torch.ones(1)], dist.AllreduceOptions())


def test_a_group_written_in_python_can_use_a_collective_with_two_names(page: BeatPage) -> None:
    class Group(dist.ProcessGroup):
        pass

    with pytest.raises(RuntimeError, match="No backend type associated with device type cpu"):
        Group(0, 1).alltoall_base(torch.ones(1), torch.ones(1), [], [])
