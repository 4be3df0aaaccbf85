"""All ranks of a round save the same steps, through its store. The ranks are threads."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Barrier, Semaphore
from threading import enumerate as enumerate_threads
from time import monotonic

import pytest
from torch.distributed import DistNetworkError, HashStore, Store, TCPStore

from perdure.checkpoint_io.saving import due_steps
from perdure.checkpoint_io.saving.cadence import Cadence, LocalCadence
from perdure.checkpoint_io.saving.due_steps import DueSteps
from perdure.checkpoint_io.saving.interval import FIRST_STEPS
from perdure.checkpoint_io.saving.measurements import CopyKind, Measurements
from perdure.checkpoint_io.state.round_context import NoControl, RoundContext
from perdure.protocol.checkpoints import SaveId
from perdure.protocol.reports.standby import FaultRate, StandbyCost, StandbyHistory
from perdure.worker_runtime.shared.peer_errors import blames_a_peer

DEADLINE_S = 60.0
Make = Callable[..., tuple[DueSteps, Cadence]]


def one_measured_copy() -> Measurements:
    measurements = Measurements()
    measurements.end_step(0, 0.0)
    measurements.end_step(1, 1.0)
    measurements.note_copy(1, CopyKind.DURABLE)
    return measurements


@pytest.fixture
def make() -> Iterator[Make]:
    made: list[DueSteps] = []

    def one(
        rank: int, ranks: int, connect: Callable[[], Store] | None, patience_s: float = DEADLINE_S
    ) -> tuple[DueSteps, Cadence]:
        cadence = Cadence(one_measured_copy(), lambda level, text: None, continuous=True)
        context = RoundContext(rank, ranks, 7, 0, store=connect)
        made.append(DueSteps(context, cadence, patience_s=patience_s, save_s=DEADLINE_S))
        return made[-1], cadence

    yield one
    assert all(each.end() for each in made)


@pytest.mark.parametrize("every", [1, 7])
def test_all_ranks_save_the_same_steps(make: Make, every: int) -> None:
    """This holds even if they call `due` only every few steps, or twice for one step."""
    ranks, store = 3, HashStore()
    together = Barrier(ranks)

    def train(rank: int) -> list[int]:
        steps, cadence = make(rank, ranks, lambda: store)
        saved: list[int] = []
        for step in range(every, 200 * every, every):
            together.wait(DEADLINE_S)
            if steps.due(step):
                assert steps.due(step)
                saved.append(step)
                cadence.called(SaveId(step, 7, 0), monotonic())
                steps.settled(SaveId(step, 7, 0), written=True)
        return saved

    with ThreadPoolExecutor(ranks) as pool:
        first, *others = pool.map(train, range(ranks))
    assert others == [first, first]
    assert len(first) > 2


def test_a_single_rank_does_not_use_the_store(make: Make) -> None:
    steps, _ = make(0, 1, None)
    assert [step for step in range(5, 20) if steps.due(step)] == [4 + FIRST_STEPS]


def test_the_timeout_names_rank_0(make: Make) -> None:
    steps, _ = make(1, 2, HashStore, 0.05)
    assert [step for step in range(1, FIRST_STEPS + 1) if steps.due(step)] == [FIRST_STEPS]
    with pytest.raises(
        RuntimeError, match=r"at step 11, rank 0 did not announce within .* which step to save after step 10"
    ):
        steps.due(FIRST_STEPS + 1)


@pytest.mark.parametrize("does", ["block", "raise"])
def test_a_rank_that_cannot_reach_the_store_is_a_victim(make: Make, monkeypatch, does) -> None:
    repaired = Semaphore(0)

    class UnreachableStore:
        def check(self, keys):
            if does == "block":
                repaired.acquire(timeout=DEADLINE_S)
            raise DistNetworkError("Connection timed out")

    monkeypatch.setattr(due_steps, "REPLY_S", 0.05)
    steps, _ = make(1, 2, UnreachableStore, 0.05)
    assert [step for step in range(1, FIRST_STEPS + 1) if steps.due(step)] == [FIRST_STEPS]
    with pytest.raises(DistNetworkError, match=r"at step 11, this rank has lost the connection") as caught:
        steps.due(FIRST_STEPS + 1)
    repaired.release()
    assert blames_a_peer([caught.type.__name__], str(caught.value))


def test_the_wait_for_rank_0_lasts_while_a_rank_is_in_a_debugger(make: Make, monkeypatch) -> None:
    answers = [False, True, True]
    monkeypatch.setattr(NoControl, "is_debugged", lambda control: answers.pop())
    steps, _ = make(1, 2, HashStore, 0.01)
    for step in range(1, FIRST_STEPS + 1):
        steps.due(step)
    with pytest.raises(RuntimeError, match="rank 0"):
        steps.due(FIRST_STEPS + 1)
    assert answers == []


def test_no_rank_reconnects_to_a_dead_store(make: Make) -> None:
    """The store dies with rank 0, and a rank that reconnected would be late for the next round."""
    served = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    port, connections = served.port, Semaphore(0)

    def connect() -> Store:
        store = TCPStore("127.0.0.1", port, is_master=False, timeout=timedelta(seconds=5))
        connections.release()
        return store

    steps, _ = make(1, 2, connect)
    assert [step for step in range(1, FIRST_STEPS + 1) if steps.due(step)] == [FIRST_STEPS]
    assert connections.acquire(timeout=DEADLINE_S)
    (thread,) = (each for each in enumerate_threads() if each.name == "perdure-due-steps")
    del served
    thread.join(DEADLINE_S)
    assert not thread.is_alive()


def test_calls_on_rank_0_alone_are_harmless(make: Make) -> None:
    steps, _ = make(0, 2, HashStore)
    assert next(step for step in range(1, 30) if steps.due(step)) == FIRST_STEPS


@pytest.mark.parametrize("stall_s", [0.0, 0.5])
def test_a_new_process_does_not_measure_its_local_copies_again(stall_s):
    measurements = Measurements()
    measurements.begin(StandbyHistory(1, FaultRate(1, 1e5, 1), StandbyCost(0, stall_s, step_s=1.0)))
    cadence = LocalCadence(measurements, lambda level, text: None)
    steps = DueSteps(RoundContext(0, 1, 7, 1), cadence, patience_s=DEADLINE_S, save_s=DEADLINE_S)
    cadence.can_stand_by = True
    for step in range(1, 3 * FIRST_STEPS):
        assert not steps.due(step)
        is_measuring = cadence.standby_steps == 1
        assert is_measuring == (stall_s == 0)
