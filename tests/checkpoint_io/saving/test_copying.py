"""The second thread of a copy."""

import os
import signal
import threading

import pytest
import torch

from perdure.checkpoint_io.saving.copying import LARGE, _in_two_threads, copying

pytestmark = pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="a second thread needs a second core")


def let_it_copy_all() -> None:
    for thread in threading.enumerate():
        if thread.name == "perdure-copy":
            thread.join(30)


@pytest.mark.usefixtures("torch_threads")
@pytest.mark.parametrize("torch_threads", [1], indirect=True)
def test_it_copies_large_parameters_and_leaves_them_out_of_autograd() -> None:
    sources = [torch.rand(LARGE // 4, requires_grad=True) for _ in range(2)]
    targets = [torch.zeros(LARGE // 4) for _ in sources]
    with copying(targets, sources):
        let_it_copy_all()
        assert all(map(torch.equal, targets, sources))
    assert not any(target.requires_grad for target in targets)


@pytest.mark.usefixtures("torch_threads")
@pytest.mark.parametrize("torch_threads", [1], indirect=True)
def test_its_error_reaches_the_caller() -> None:
    with pytest.raises(RuntimeError, match="size"), copying([torch.zeros(LARGE)], [torch.zeros(3)]):
        let_it_copy_all()


def test_ctrl_c_does_not_leave_the_second_thread_copying() -> None:
    began, waits, left, copied = (threading.Event() for _ in range(4))

    def long_copy() -> None:
        began.set()
        waits.wait(30)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)
        left.wait(0.5)  # times out if the code is correct
        copied.set()

    def fill() -> None:
        with _in_two_threads([long_copy], LARGE):
            assert began.wait(30)
            waits.set()

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            fill()
        assert copied.is_set()
    finally:
        left.set()
        signal.signal(signal.SIGUSR1, before)


def test_an_error_that_comes_while_the_thread_starts_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    """A trainer's signal handler, such as a watchdog's, may raise one."""
    start = threading.Thread.start

    def interrupted(thread: threading.Thread) -> None:
        start(thread)
        raise RuntimeError("the step is overdue")

    monkeypatch.setattr(threading.Thread, "start", interrupted)
    with pytest.raises(RuntimeError, match="overdue"), _in_two_threads([], LARGE):
        pass


def test_without_a_further_thread_the_caller_copies_all() -> None:
    copiers: list[threading.Thread] = []
    before = threading.stack_size(1 << 60)  # larger than the address space
    try:
        with _in_two_threads([lambda: copiers.append(threading.current_thread())] * 2, LARGE):
            pass
    finally:
        threading.stack_size(before)
    assert copiers == [threading.current_thread()] * 2
