"""Staging buffers hold whole files, are reused, do not block, and leak nothing."""

import io
import os
import resource
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
import torch
from torch._subclasses.fake_tensor import FakeTensorMode

from perdure.checkpoint_io.saving import staging as staging_module
from perdure.checkpoint_io.saving import staging_buffer as image_module
from perdure.checkpoint_io.saving.staging import Staging
from perdure.checkpoint_io.saving.staging_buffer import StagingBuffer, StagingError
from perdure.checkpoint_io.state.flatten import Flat, flatten
from perdure.protocol.host.memory import AvailableMemory

from ...faults.processes import shared_memory
from ...warm import WarmPopen
from .staged_states import images_mapped, laid_out, some_state
from .staged_states import staged as staged


def check(image: StagingBuffer, flat: Flat) -> None:
    """Check the buffer through its descriptor, as the writer sees it."""
    assert image.layout is not None
    for item in image.layout.items:
        raw = os.pread(image.fd, item.length, item.at)
        loaded = torch.load(io.BytesIO(raw), weights_only=True)
        tensor = flat.tensors[item.fqn].detach().resolve_conj()
        assert loaded.dtype is tensor.dtype
        if tensor.dtype is torch.float8_e4m3fn:
            loaded, tensor = loaded.float(), tensor.float()
        assert torch.equal(loaded, tensor)


def taken(staging: Staging) -> StagingBuffer:
    image = staging.acquire()
    assert image is not None
    return image


@pytest.mark.usefixtures("torch_threads")
def test_a_filled_buffer_is_a_file_that_torch_reads(staged: list[Staging]) -> None:
    state = some_state()
    flat, layout = laid_out(state)
    staged.append(staging := Staging(layout))
    image = taken(staging)
    image.fill(layout.sources(flat))
    check(image, flat)
    assert os.fstat(image.fd).st_size == image.size >= layout.buffer_bytes
    assert not os.get_inheritable(image.fd)


class Tagged(torch.Tensor):
    pass


class Marked(torch.Tensor):
    pass


@pytest.mark.usefixtures("torch_threads")
@pytest.mark.parametrize("numel", [3, 1 << 14])
def test_subclasses_and_modes_do_not_affect_the_copy(staged: list[Staging], numel: int) -> None:
    plain = {"tagged": torch.rand(numel), "marked": torch.rand(numel)}
    flat, layout = laid_out(
        {"tagged": plain["tagged"].as_subclass(Tagged), "marked": plain["marked"].as_subclass(Marked)}
    )
    staged.append(staging := Staging(layout))
    image = taken(staging)
    with FakeTensorMode(allow_non_fake_inputs=True):
        image.fill(layout.sources(flat))
    check(image, flatten(plain))


def test_what_changes_after_fill_is_not_saved(staged: list[Staging]) -> None:
    state = some_state()
    flat, layout = laid_out(state)
    staged.append(staging := Staging(layout))
    image = taken(staging)
    before = flatten({name: tensor.detach().clone() for name, tensor in state.items()})
    image.fill(layout.sources(flat))
    for tensor in state.values():
        tensor.detach().zero_()
    check(image, before)


@pytest.mark.usefixtures("torch_threads")
def test_what_two_threads_copy_is_all_there_on_return(staged: list[Staging]) -> None:
    state = {str(number): torch.rand((1 << 17) + number) for number in range(41)}
    flat, layout = laid_out(state)
    staged.append(staging := Staging(layout))
    image = taken(staging)
    before = flatten({name: tensor.clone() for name, tensor in state.items()})
    image.fill(layout.sources(flat))
    assert "perdure-copy" not in [thread.name for thread in threading.enumerate()]
    for tensor in reversed(state.values()):
        tensor.zero_()
    check(image, before)


def test_buffers_rotate_and_none_is_acquired_twice(staged: list[Staging]) -> None:
    flat, layout = laid_out(some_state())
    staged.append(staging := Staging(layout))
    staging.start()
    first, second = taken(staging), taken(staging)
    assert {first.index, second.index} == {0, 1}
    assert staging.acquire() is None
    began = monotonic()
    assert not staging.wait_free(0.05)
    assert monotonic() - began < 5
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(staging.wait_free, 20)
        staging.release(second.index)
        assert waiting.result(20)
    assert taken(staging) is second
    staging.release(first.index)
    staging.release(first.index)
    assert taken(staging) is first
    assert staging.acquire() is None
    first.fill(layout.sources(flat))


def test_a_larger_layout_keeps_fds_and_a_busy_buffer_stays_intact(staged: list[Staging]) -> None:
    small_flat, small = laid_out(some_state())
    large_flat, large = laid_out(some_state(300))
    staged.append(staging := Staging(small))
    fds = [image.fd for image in staging.buffers]
    busy = taken(staging)
    busy.fill(small.sources(small_flat))
    staging.resize(large)
    other = taken(staging)
    assert other is not busy
    other.fill(large.sources(large_flat))
    check(other, large_flat)
    check(busy, small_flat)
    with pytest.raises(StagingError, match="do not match the layout"):
        busy.fill(large.sources(large_flat))
    staging.release(busy.index)
    assert taken(staging) is busy
    busy.fill(large.sources(large_flat))
    check(busy, large_flat)
    assert [image.fd for image in staging.buffers] == fds
    assert [os.fstat(fd).st_size for fd in fds] == [image.size for image in staging.buffers] == [large.buffer_bytes] * 2


def test_a_smaller_layout_reuses_the_memory_and_leaves_nothing_between_items(staged: list[Staging]) -> None:
    large_flat, large = laid_out({"w": torch.full((40_000,), -1.0)})
    small_flat, small = laid_out({"a": torch.ones(3), "b": torch.ones(5)})
    staged.append(staging := Staging(large, buffers=1))
    image = taken(staging)
    image.fill(large.sources(large_flat))
    staging.release(0)
    staging.resize(small)
    image = taken(staging)
    image.fill(small.sources(small_flat))
    check(image, small_flat)
    assert image.size == large.buffer_bytes
    fresh = Staging(small, buffers=1)
    staged.append(fresh)
    clean = taken(fresh)
    clean.fill(small.sources(small_flat))
    assert os.pread(image.fd, small.buffer_bytes, 0) == os.pread(clean.fd, small.buffer_bytes, 0)


def test_mappings_stay_few_when_layouts_change(staged: list[Staging]) -> None:
    staged.append(staging := Staging(laid_out({"w": torch.ones(1)})[1]))
    for size in range(1, 40):
        flat, layout = laid_out({"w": torch.ones(size * 3000)})
        staging.resize(layout)
        image = taken(staging)
        image.fill(layout.sources(flat))
        staging.release(image.index)
    assert images_mapped() <= 2


def test_a_copy_of_another_shape_or_dtype_is_refused(staged: list[Staging]) -> None:
    """torch would silently broadcast the one and convert the other."""
    _, layout = laid_out({"w": torch.ones(3, 4)})
    staged.append(staging := Staging(layout))
    image = taken(staging)
    for wrong in ([torch.ones(4)], [torch.ones(3, 4).double()], [], [torch.ones(3, 4)] * 2):
        with pytest.raises(StagingError):
            image.fill(wrong)


@pytest.mark.parametrize("state", [{}, {"step": 3}, {"w": torch.empty(0)}])
def test_a_rank_that_writes_no_bytes(staged: list[Staging], state: dict[str, Any]) -> None:
    flat, layout = laid_out(state)
    staged.append(staging := Staging(layout))
    image = taken(staging)
    image.fill(layout.sources(flat))
    check(image, flat)
    assert image.size > 0


def test_too_little_memory_is_one_error_beforehand(monkeypatch: pytest.MonkeyPatch) -> None:
    _, layout = laid_out({"w": torch.ones(3000)})
    monkeypatch.setattr(staging_module, "room", lambda: AvailableMemory(5000, "the control group /x"))
    with pytest.raises(StagingError, match=r"needs 16,384 more bytes.*a buffer of 16,384.*5,000 are left.*group /x"):
        Staging(layout)
    assert images_mapped() == 0


def test_the_buffer_that_fits_is_laid_out_first(staged: list[Staging], monkeypatch: pytest.MonkeyPatch) -> None:
    staged.append(staging := Staging(laid_out({"w": torch.ones(100)})[1]))
    first, second = taken(staging), taken(staging)
    staging.release(second.index)
    staging.resize(laid_out({"w": torch.ones(3000)})[1])
    assert taken(staging) is second
    monkeypatch.setattr(staging_module, "room", lambda: AvailableMemory(0, "the machine"))
    staging.release(first.index)
    staging.release(second.index)
    staging.resize(laid_out({"w": torch.ones(3000), "more": 1})[1])
    assert staging.acquire() is second


def test_one_buffer_is_used_if_two_do_not_fit(staged: list[Staging], monkeypatch: pytest.MonkeyPatch) -> None:
    _, layout = laid_out({"w": torch.ones(3000)})
    staged.append(staging := Staging(layout))
    monkeypatch.setattr(
        staging_module, "room", lambda: AvailableMemory(20_000 - staging.buffers[0].allocated, "the machine")
    )
    image = staging.acquire()
    assert image is not None
    assert staging.acquire() is None
    assert "only 3,616 are left" in staging.shortage
    assert not staging.wait_free(0.0)
    staging.release(image.index)
    assert staging.acquire() is image


def test_a_later_memory_shortage_is_raised_by_acquire(staged: list[Staging]) -> None:
    _, layout = laid_out({"w": torch.ones(300_000)})
    staged.append(staging := Staging(layout))
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    former = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100_000, limits[1]))
    try:
        for _ in range(2):
            with pytest.raises(StagingError, match=r"cannot get 1,20\d,\d+ bytes of shared memory"):
                staging.acquire()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, former)
    assert staging.acquire() is not None, "there is enough again"


def test_memory_taken_by_other_ranks_is_noticed_before_the_oom_killer_acts(
    staged: list[Staging], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, layout = laid_out({"w": torch.ones(300_000)})
    staged.append(staging := Staging(layout))
    left = iter([1 << 30, 1 << 30, 1 << 27])
    monkeypatch.setattr(image_module, "_STRIDE", 1 << 19)
    monkeypatch.setattr(image_module, "room", lambda: AvailableMemory(next(left), "the machine"))
    with pytest.raises(StagingError, match=r"stopped at 1,048,576 of 1,20\d,\d+ bytes.*134,217,728 bytes are left"):
        staging.acquire()
    assert os.fstat(staging.buffers[0].fd).st_blocks == 0
    _, smaller = laid_out({"w": torch.ones(100)})
    monkeypatch.setattr(image_module, "room", lambda: AvailableMemory(1 << 30, "the machine"))
    staging.resize(smaller)
    image = staging.acquire()
    assert image is not None
    assert image.size == smaller.buffer_bytes, "it asks for no more than it needs now"


def test_an_old_kernel_is_touched_page_by_page(staged: list[Staging], monkeypatch: pytest.MonkeyPatch) -> None:
    flat, layout = laid_out(some_state(300))
    monkeypatch.setattr(image_module, "_MADV_POPULATE_WRITE", 999)
    staged.append(staging := Staging(layout))
    image = taken(staging)
    image.fill(layout.sources(flat))
    check(image, flat)


def test_memory_is_there_before_the_first_save(staged: list[Staging]) -> None:
    _, layout = laid_out({"w": torch.ones(1_000_000)})
    staged.append(staging := Staging(layout))
    taken(staging)
    resident = 0
    for block in Path("/proc/self/smaps").read_text().split("VmFlags"):
        if "perdure-image-0" in block:
            resident += int(block.split("Rss:")[1].split()[0]) << 10
    assert resident >= layout.buffer_bytes


def test_closing_ends_what_is_under_way() -> None:
    _, layout = laid_out({"w": torch.ones(8_000_000)})
    staging = Staging(layout)
    staging.start()
    staging.close()
    assert images_mapped() == 0
    with pytest.raises(StagingError, match="closed"):
        staging.acquire()


MANY = """
import os, resource, warnings
warnings.simplefilter("ignore")
import torch
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
from perdure.checkpoint_io.state.flatten import flatten
from perdure.checkpoint_io.state.layout import build_layout
from perdure.checkpoint_io.saving.staging import Staging
flat = flatten({f"w{n}": torch.full((5,), float(n)) for n in range(3000)})
layout = build_layout(flat, 0, 1, atomic=False)
before = len(os.listdir("/proc/self/fd"))
staging = Staging(layout)
for _ in range(4):
    image = staging.acquire()
    image.fill(layout.sources(flat))
    staging.release(image.index)
print(len(os.listdir("/proc/self/fd")) - before, os.getpid(), image.fd, flush=True)
import sys
sys.stdin.read()
"""


@pytest.mark.slow
def test_3000_tensors_take_no_fds_and_a_kill_leaves_nothing() -> None:
    shared_before = shared_memory()
    process = WarmPopen([sys.executable, "-c", MANY], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        fds, pid, fd = map(int, process.stdout.readline().split())
        assert fds <= 4
        assert "perdure-image" in os.readlink(f"/proc/{pid}/fd/{fd}")
    finally:
        process.send_signal(signal.SIGKILL)
        process.communicate(timeout=300)
    assert [name for name in shared_memory() - shared_before if "perdure" in name or f"_{pid}_" in name] == []


def test_a_rescue_of_twice_the_size_takes_the_memory_of_both_buffers_and_returns_it(staged: list[Staging]) -> None:
    small, large = (laid_out({"w": torch.ones(count << 20)})[1] for count in (1, 2))
    staged.append(pool := Staging(small))
    assert all(pool.acquire() for _ in range(2))
    pool.take_back()
    image = pool.borrow(large)
    os.pwrite(image.fd, bytes(large.buffer_bytes), 0)
    assert sorted(os.fstat(each.fd).st_size for each in pool.buffers) == [0, large.buffer_bytes]
    pool.release(image.index)
    assert [os.fstat(pool.acquire().fd).st_size for _ in range(2)] == [small.buffer_bytes] * 2
    assert os.pread(image.fd, 2, 0) == b"PK"
