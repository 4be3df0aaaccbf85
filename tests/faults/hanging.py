"""Trainer for `test_hang_positions.py`: in each round, one rank hangs in a different way.

Each way is a function in WAYS. The line that hangs ends with `# HANGS`.
"""

import contextlib
import ctypes
import os
import queue
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset
from trainer_kit import FOLDER, emit, has_flag, own_multiprocessing_directory, wait_flag

import perdure

FOR_EVER = 10_000.0


def pipe(name: str) -> str:
    """Create a named pipe whose other end only the test opens. Return its path."""
    path = str(FOLDER / name)
    with contextlib.suppress(FileExistsError):
        os.mkfifo(path)
    return path


State = dict[str, dist.ProcessGroup]


def next_batch() -> Iterator[int]:
    yield 1
    time.sleep(FOR_EVER)  # HANGS


def sleeps_in_the_loader(round: perdure.Round, groups: State) -> None:
    for _ in next_batch():
        pass


def loops_for_ever(round: perdure.Round, groups: State) -> None:
    while True: pass  # fmt: skip  # noqa: E701  # HANGS


def locks_twice(round: perdure.Round, groups: State) -> None:
    lock = threading.Lock()
    with lock:
        lock.acquire()  # HANGS


def is_in_c(round: perdure.Round, groups: State) -> None:
    ctypes.CDLL(None).read(os.pipe()[0], ctypes.create_string_buffer(1), 1)  # HANGS


def is_in_c_with_the_interpreters_lock(round: perdure.Round, groups: State) -> None:
    descriptor = os.open(pipe("release-c"), os.O_RDWR)
    ctypes.PyDLL(None).read(descriptor, ctypes.create_string_buffer(1), 1)  # HANGS
    os.close(descriptor)
    time.sleep(FOR_EVER)


def is_stopped(round: perdure.Round, groups: State) -> None:
    os.kill(os.getpid(), signal.SIGSTOP)  # HANGS
    time.sleep(FOR_EVER)


def leaves_out_a_collective(round: perdure.Round, groups: State) -> None:
    queue.Queue[int]().get()  # HANGS


def enters_groups_in_another_order(round: perdure.Round, groups: State) -> None:
    dist.all_reduce(torch.ones(1), group=groups["tp"])  # HANGS


def receives_what_nobody_sends(round: perdure.Round, groups: State) -> None:
    dist.recv(torch.ones(1), src=(round.rank + 1) % round.world_size)  # HANGS


def is_in_a_section(round: perdure.Round, groups: State) -> None:
    with round.section("step"):
        time.sleep(FOR_EVER)  # HANGS


def has_made_no_step(round: perdure.Round, groups: State) -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.recv(1)  # HANGS


def saves(round: perdure.Round, groups: State) -> None:
    torch.save({"weight": torch.ones(1)}, pipe("save"))  # HANGS


class Slow(Dataset[int]):
    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: int) -> int:
        wait_flag("worker-seen")  # otherwise torch waits 5 s for the worker to exit
        return index


def waits_for_a_worker(round: perdure.Round, groups: State) -> None:
    own_multiprocessing_directory()
    for _ in DataLoader(Slow(), num_workers=1, multiprocessing_context="fork"):  # HANGS
        pass


def is_in_an_except_block(round: perdure.Round, groups: State) -> None:
    try:
        raise ValueError
    except ValueError:  # an except block gets 5 s to finish
        with open(pipe("release-except"), "r+b", buffering=0) as end:
            end.read(1)  # HANGS


def joins_a_thread(round: perdure.Round, groups: State) -> None:
    thread = threading.Thread(target=time.sleep, args=(FOR_EVER,), daemon=True)
    thread.start()
    thread.join()  # HANGS


def waits_for_a_process(round: perdure.Round, groups: State) -> None:
    subprocess.run(["sleep", str(FOR_EVER)], check=True)  # HANGS


class SlowGradient(torch.autograd.Function):
    @staticmethod
    def forward(context: object, value: torch.Tensor) -> torch.Tensor:
        return value * 2

    @staticmethod
    def backward(context: object, *gradients: torch.Tensor) -> torch.Tensor:
        time.sleep(FOR_EVER)  # HANGS
        return gradients[0]


def is_in_a_backward_pass(round: perdure.Round, groups: State) -> None:
    SlowGradient.apply(torch.ones(1, requires_grad=True)).backward()


def is_called_from_c(round: perdure.Round, groups: State) -> None:
    sorted([2, 1], key=lambda _: time.sleep(FOR_EVER))  # HANGS


def gives_no_gradient(round: perdure.Round, groups: State) -> None:
    threading.Event().wait()  # HANGS


def has_left_a_barrier(round: perdure.Round, groups: State) -> None:
    with contextlib.suppress(ValueError):
        threading.Condition().wait_for(lambda: time.sleep(FOR_EVER))  # HANGS


def makes_no_group(round: perdure.Round, groups: State) -> None:
    threading.Semaphore(0).acquire()  # HANGS


WAYS: tuple[Callable[[perdure.Round, State], None], ...] = (
    sleeps_in_the_loader,
    loops_for_ever,
    locks_twice,
    is_in_c,
    is_in_c_with_the_interpreters_lock,
    is_stopped,
    leaves_out_a_collective,
    enters_groups_in_another_order,
    receives_what_nobody_sends,
    is_in_a_section,
    has_made_no_step,
    saves,
    waits_for_a_worker,
    is_in_an_except_block,
    joins_a_thread,
    waits_for_a_process,
    is_in_a_backward_pass,
    is_called_from_c,
    gives_no_gradient,
    has_left_a_barrier,
    makes_no_group,
)
CHOSEN = [way for way in WAYS if way.__name__ in os.environ["WAYS"].split(",")]
"""The ways of this job, one for each round."""


def victims_wait(way: Callable[..., None], groups: State) -> None:
    """Block the healthy ranks in a collective while one rank hangs."""
    if way is gives_no_gradient:
        work = dist.all_reduce(torch.ones(1), group=groups["dp"], async_op=True)
        assert work is not None
        work.wait()  # like a gradient reduction: outside any torch.distributed function
    elif way is has_left_a_barrier:
        dist.barrier()
    else:
        dist.all_reduce(torch.ones(1), group=groups["dp"])


@perdure.resilient
def train(round: perdure.Round) -> None:
    torch.set_num_threads(1)
    hangs = round.rank == round.index % round.world_size
    if round.index == CHOSEN.index(makes_no_group):
        emit("entered", round, way=makes_no_group.__name__)
        if hangs:
            makes_no_group(round, {})
        dist.init_process_group("gloo")
    with round.pause(max=60):  # on a busy machine, connecting takes longer than the hang timeouts
        dist.init_process_group("gloo")
        everybody = list(range(round.world_size))
        groups = {name: dist.new_group(everybody, group_desc=name) for name in ("dp", "tp")}
    if round.index == len(CHOSEN):
        while not has_flag("release"):
            round.ping(round.index * 100)
            time.sleep(0.01)
        return
    way = CHOSEN[round.index]
    emit("entered", round, way=way.__name__)
    if way is not has_made_no_step:
        for step in range(3):
            round.ping(round.index * 100 + step)
            dist.all_reduce(torch.ones(1), group=groups["dp"])
    if hangs:
        way(round, groups)
    else:
        victims_wait(way, groups)


if __name__ == "__main__":
    train()
