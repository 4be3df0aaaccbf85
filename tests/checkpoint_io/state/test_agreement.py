"""All ranks get the same answer, from a real store, in bounded time, also when the store is gone or ranks are."""

import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from time import monotonic
from typing import Any

import pytest
import torch
from torch.distributed import HashStore, PrefixStore, TCPStore

from perdure.checkpoint_io.state import agreement
from perdure.checkpoint_io.state.agreement import OVER, Agreement, Asking, agree, await_tries, digests_of_plain
from perdure.checkpoint_io.state.flatten import Flat, flatten

from ...warm import WarmPopen

SAME = flatten({"a": torch.ones(3), "b": 1})
OTHER = flatten({"a": torch.ones(4), "b": 1})


@pytest.fixture
def server() -> TCPStore:
    return TCPStore("127.0.0.1", 0, None, True, timedelta(seconds=20), wait_for_workers=False)


def client(server: TCPStore) -> PrefixStore:
    store = TCPStore("127.0.0.1", server.port, None, False, timedelta(seconds=20), wait_for_workers=False)
    return PrefixStore("round-3", store)


def answered(store: Any, flat: Flat, **about: Any) -> Agreement:
    """As a round does it: whatever was asked is over when the answer is there."""
    asking = Asking()
    answer = agree(None if store is None else lambda: store, flat, asking=asking, **about)
    assert asking.end()
    return answer


def ask(server: TCPStore, states: list[Flat], world_size: int, asked: str, deadline_s: float) -> list[Agreement]:
    stores = [client(server) for _ in states]

    def one(store: Any, flat: Flat) -> Agreement:
        return answered(store, flat, world_size=world_size, asked=asked, deadline_s=deadline_s)

    with ThreadPoolExecutor(len(states)) as threads:
        return list(threads.map(one, stores, states))


def test_ranks_that_hold_the_same_agree_again_for_each_layout(server: TCPStore) -> None:
    for asked in ("0-3-1", "0-3-2"):
        assert ask(server, [SAME] * 5, 5, asked, 20) == [Agreement(frozenset("ab"))] * 5


@pytest.mark.parametrize("states", [[SAME, SAME, OTHER], [OTHER, SAME, SAME], [SAME, OTHER, SAME]])
def test_what_differs_is_shared_by_nobody_and_the_rest_is(server: TCPStore, states: list[Flat]) -> None:
    began = monotonic()
    answers = ask(server, states, 3, "g", 60)
    assert monotonic() - began < 20
    assert answers == [Agreement(frozenset("b"))] * 3


def test_what_a_rank_has_of_its_own_leaves_the_rest_shared(server: TCPStore) -> None:
    states = [flatten({"a": torch.ones(3), "b": 1, f"rng-{rank}": torch.ones(2), "me": {rank: 5}}) for rank in range(4)]
    assert ask(server, states, 4, "g", 20) == [Agreement(frozenset("ab"))] * 4
    states = [flatten({f"rng-{rank}": rank}) for rank in range(3)]
    assert ask(server, states, 3, "h", 20) == [Agreement(frozenset())] * 3
    states = [flatten({}), flatten({"a": 1})]
    assert ask(server, states, 2, "i", 20) == [Agreement(frozenset())] * 2


def test_who_does_not_come_is_counted(server: TCPStore) -> None:
    answers = ask(server, [SAME] * 3, 5, "g", 0.5)
    assert not any(answer.shared for answer in answers)
    assert all("2 of 5 ranks have not come" in answer.why for answer in answers)


def test_without_others_or_without_a_store() -> None:
    assert answered(None, SAME, world_size=1, asked="g", deadline_s=1) == Agreement(frozenset("ab"))
    answer = answered(None, SAME, world_size=2, asked="g", deadline_s=1)
    assert not answer.shared
    assert "no store" in answer.why


def test_any_store_will_do() -> None:
    store = HashStore()
    assert answered(store, SAME, world_size=2, asked="g", deadline_s=0.1).why
    assert answered(store, SAME, world_size=2, asked="g", deadline_s=5) == Agreement(frozenset("ab"))


def test_a_round_that_is_over_asks_no_more(server: TCPStore) -> None:
    """Others may never come. An interpreter that exits while a thread is in the store's client may be aborted."""
    asking = Asking()
    store = client(server)
    before = set(threading.enumerate())
    with ThreadPoolExecutor(1) as threads:
        answer = threads.submit(agree, lambda: store, SAME, world_size=2, asked="g", deadline_s=600, asking=asking)
        assert asking.end()
        assert answer.result(20) == Agreement(frozenset(), OVER)
        assert asking.end()
    assert set(threading.enumerate()) <= before


def test_only_the_exit_waits_for_a_try_to_connect(server: TCPStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agreement, "LONGEST_PAUSE_S", 600.0)  # whoever waits is woken
    tries, connects, asking, keys = threading.Event(), threading.Event(), Asking(), server.num_keys()

    def connect() -> TCPStore:
        tries.set()
        assert connects.wait(60)
        return server

    about: dict[str, Any] = {"world_size": 2, "asked": "late", "deadline_s": 600, "asking": asking}
    asking.start(threading.Thread(target=agree, args=(connect, SAME), kwargs=about, daemon=True))
    assert tries.wait(60)
    try:
        assert asking.end()
        with monkeypatch.context() as patch:
            patch.setattr(agreement, "END_S", 0.0)
            assert not await_tries()
    finally:
        connects.set()
    assert await_tries()
    assert server.num_keys() == keys, "it has asked nothing"


def test_a_round_may_end_while_a_thread_begins() -> None:
    """The thread is listed, and does not run yet."""
    begins, goes_on = threading.Event(), threading.Event()

    class Slow(threading.Thread):
        def start(self) -> None:
            begins.set()
            assert goes_on.wait(60)
            super().start()

    asking, saw = Asking(), list[bool]()
    slow = Slow(target=lambda: saw.append(asking.over.is_set()))
    starter = threading.Thread(target=asking.start, args=(slow,))
    starter.start()
    assert begins.wait(60)
    assert asking.end()
    goes_on.set()
    starter.join(60)
    assert asking.end()
    assert not slow.is_alive()
    assert saw == [True]


SERVE = """
import sys, warnings
warnings.simplefilter("ignore")
from torch.distributed import TCPStore
store = TCPStore("127.0.0.1", 0, None, True, wait_for_workers=False)
print(store.port, flush=True)
sys.stdin.read()
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGSTOP, signal.SIGKILL])
def test_a_store_that_stops_or_dies_is_a_no_in_time(how: signal.Signals) -> None:
    environment = dict(os.environ, RES_OPTIONS="use-vc")
    process = WarmPopen(
        [sys.executable, "-c", SERVE], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    )
    try:
        assert process.stdout is not None
        port = int(process.stdout.readline())
        store = TCPStore("127.0.0.1", port, None, False, timedelta(seconds=5), wait_for_workers=False)
        process.send_signal(how)
        if how is signal.SIGKILL:
            process.wait(120)
        began = monotonic()
        answer = answered(store, SAME, world_size=2, asked="g", deadline_s=1)
        assert not answer.shared
        assert "the round's store" in answer.why or "1 of 2 ranks" in answer.why
        assert monotonic() - began < 8
    finally:
        process.kill()
        process.communicate(timeout=300)
    leave_the_store()


def leave_the_store() -> None:
    """The thread that asked is let go by the death of the store."""
    for thread in threading.enumerate():
        if thread.name == "perdure-agreement":
            thread.join(10)
            assert not thread.is_alive()


def test_digests_are_of_names_and_shapes() -> None:
    one = flatten({"a": torch.ones(3), "c": torch.ones(2), "b": 1, "d": 2})
    other = flatten({"d": 5, "c": torch.zeros(2), "b": 1, "a": torch.zeros(3)})
    assert digests_of_plain(one) == digests_of_plain(other)
    assert set(digests_of_plain(one).values()) == {"a", "b", "c", "d"}
    different = [SAME, OTHER, flatten({"a": torch.ones(3).half()}), flatten({"a": 1}), flatten({"a": torch.ones(3, 1)})]
    assert len({digest for flat in different for digest in digests_of_plain(flat)}) == len(different) + 1


def test_sockets_are_not_left_open(server: TCPStore) -> None:
    assert socket.getdefaulttimeout() is None
    before = len(os.listdir("/proc/self/fd"))
    ask(server, [SAME] * 2, 2, "g", 10)
    assert len(os.listdir("/proc/self/fd")) <= before + 2
