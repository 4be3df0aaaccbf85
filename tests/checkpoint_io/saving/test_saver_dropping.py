"""A checkpoint that another rank skipped is cancelled at once: in the writer, in the saver, or before it starts."""

import fcntl
import os
import signal
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from torch.distributed import TCPStore

from perdure.checkpoint_io.format.names import local_name, saving_name
from perdure.checkpoint_io.saving.saver import Saver
from perdure.checkpoint_io.saving.writer_client import Writer
from perdure.checkpoint_io.writer.messages import BufferReleased, Failed, Written
from perdure.protocol.checkpoints import GIVEN_UP, SaveEvent, SaveId, SaveReport, Tier
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.checkpoints import Checkpoints
from perdure.worker_runtime.rank.commands.step_orders import StepOrders
from perdure.worker_runtime.rank.entry import unsupervised_round

from ..contexts import orders_with
from ..writer.frozen_disk import FREEZE, THAW, freezable
from ..writing import Trainer, await_passed_on, check_shard, names, tmpfs, training
from .saving_ranks import DEADLINE_S, Rank, state_of, stopped
from .saving_ranks import ranks as ranks

Kind = tuple[type[object], Tier | None]


@pytest.fixture
def trainer() -> Iterator[Trainer]:
    with training() as trainer:
        yield trainer


def save_of(step: int, round: int = 4) -> SaveId:
    return SaveId(step, 9, round)


def kinds(trainer: Trainer, step: int) -> list[Kind]:
    return [(type(each), getattr(each, "tier", None)) for each in trainer.of(step)]


def reasons(trainer: Trainer, step: int) -> set[str]:
    return {each.why for each in trainer.of(step) if isinstance(each, Failed)}


# ---- the writer -----------------------------------------------------------------------------------------------


@pytest.fixture
def large() -> Iterator[Trainer]:
    """Its checkpoints take long enough for the process to read a few packets meanwhile."""
    with training(32 << 20) as trainer:
        yield trainer


def test_each_tier_has_an_answer_and_nothing_is_left(large: Trainer, tmp_path: Path) -> None:
    trainer, pid = large, large.pid()
    os.kill(pid, signal.SIGSTOP)
    trainer.write(1, tmp_path / "l", tmp_path / "d")
    trainer.write(2, tmp_path / "l", tmp_path / "d", 1)
    trainer.writer.drop([save_of(2)])
    await_passed_on(trainer.writer)
    os.kill(pid, signal.SIGCONT)
    assert len(trainer.finish(1)) == 3
    trainer.finish(2)
    assert kinds(trainer, 2) == [(Failed, Tier.LOCAL), (Failed, Tier.DURABLE), (BufferReleased, None)]
    assert reasons(trainer, 2) == {GIVEN_UP}
    assert {name.split("/")[1] for name in names(tmp_path)} == {local_name(save_of(1)), saving_name(save_of(1))}
    data = trainer.buffers[1].fill()
    trainer.write(3, tmp_path / "l", buffer_id=1)
    trainer.finish(3)
    check_shard(tmp_path / "l" / local_name(save_of(3)), data, values=0, extra=0)
    assert (trainer.pid(), trainer.notes) == (pid, [])


def test_a_checkpoint_queued_behind_a_hung_disk_is_released_at_once(trainer: Trainer, tmp_path: Path) -> None:
    with freezable(tmp_path / "net") as disk:
        fcntl.ioctl(disk, FREEZE, 0)
        try:
            trainer.write(1, None, tmp_path / "net")
            trainer.write(2, None, tmp_path / "net", 1)
            trainer.write(3, tmp_path / "l", None, 1)
            trainer.until(lambda: trainer.is_free(3))  # so the one before it waits for the disk
            trainer.writer.drop([save_of(2)])
            trainer.until(lambda: trainer.is_free(2))
            assert kinds(trainer, 2) == [(Failed, Tier.DURABLE), (BufferReleased, None)]
            assert trainer.of(1) == [], "it is being written"
            trainer.writer.drop([save_of(1)])
            await_passed_on(trainer.writer)
        finally:
            fcntl.ioctl(disk, THAW, 0)
        trainer.until(lambda: trainer.is_free(1))
        assert kinds(trainer, 1) == [(Failed, Tier.DURABLE), (BufferReleased, None)]
        assert names(tmp_path / "net") == []


def test_a_written_tier_stays_reported_and_the_other_is_not_retried(trainer: Trainer, tmp_path: Path) -> None:
    with tmpfs(tmp_path / "small", "1m") as small:
        trainer.write(1, tmp_path / "l", small)
        trainer.until(lambda: trainer.notes)  # it is about to be retried
        trainer.writer.drop([save_of(1)])
        trainer.finish(1)
        assert kinds(trainer, 1) == [(BufferReleased, None), (Written, Tier.LOCAL), (Failed, Tier.DURABLE)]
        assert reasons(trainer, 1) == {GIVEN_UP}


def test_what_is_not_in_flight_is_not_touched(trainer: Trainer, tmp_path: Path) -> None:
    trainer.writer.drop([save_of(1), save_of(2, round=3)])
    await_passed_on(trainer.writer)
    trainer.write(1, tmp_path)
    trainer.finish(1)
    trainer.writer.drop([save_of(1)])
    trainer.write(2, tmp_path)
    trainer.writer.drop([save_of(2, round=3), save_of(1)])
    trainer.finish(2)
    await_passed_on(trainer.writer)
    for step in (1, 2):
        assert kinds(trainer, step) == [(BufferReleased, None), (Written, Tier.LOCAL)]


def test_a_dropped_and_abandoned_checkpoint_is_reported_once(trainer: Trainer, tmp_path: Path) -> None:
    os.kill(trainer.pid(), signal.SIGSTOP)
    trainer.write(1, tmp_path)
    trainer.writer.drop([save_of(1)])
    await_passed_on(trainer.writer)
    trainer.writer.abandon(9, 5)
    os.kill(trainer.pid(), signal.SIGCONT)
    trainer.until(lambda: trainer.is_free(1))
    assert kinds(trainer, 1) == [(BufferReleased, None)]


def test_a_process_whose_saves_are_all_done_is_not_stuck(trainer: Trainer, tmp_path: Path) -> None:
    """This also holds if a buffer was released early, or the checkpoint's round ended."""
    pid = trainer.pid()
    trainer.write(1, tmp_path / "l", tmp_path / "d")
    trainer.finish(1)
    with tmpfs(tmp_path / "small", "1m") as small:
        trainer.write(2, tmp_path / "l", small, 1)
        trainer.until(lambda: trainer.notes)
        with stopped(pid):
            trainer.writer.abandon(9, 5)
            trainer.pass_deadlines()
        trainer.write(3, None, tmp_path / "d", round=5)  # its result follows that of step 2
        assert isinstance(trainer.finish(3)[-1], Written)
    assert trainer.pid() == pid
    assert len(trainer.notes) == 1, trainer.notes
    assert [child.flights for child in trainer.writer._children] == [{}]  # pyright: ignore[reportPrivateUsage]


# ---- the saver ------------------------------------------------------------------------------------------------


def writer_of(saver: Saver) -> Writer:
    return saver.pipeline.writer


def reported(rank: Rank, step: int) -> list[tuple[SaveEvent, Tier, str]]:
    return [(report.event, report.tier, report.why) for report in rank.reports if report.save.step == step]


BOTH_GIVEN_UP = [(SaveEvent.FAILED, Tier.LOCAL, GIVEN_UP), (SaveEvent.FAILED, Tier.DURABLE, GIVEN_UP)]


@pytest.mark.slow
def test_a_saving_ends_as_failed_and_its_buffer_serves_the_next(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path / "d", local=str(tmp_path / "l"))
    saved = rank.saver.save(1, state_of(1, 500))
    assert saved is not None
    assert saved.wait(DEADLINE_S)
    with stopped(rank.writer_pid()):
        kept, cancelled = (rank.saver.save(step, state_of(step, 500)) for step in (2, 3))
        assert kept is not None
        assert cancelled is not None
        rank.saver.drop([SaveId(3, 7, 0)])
        await_passed_on(writer_of(rank.saver))
        assert not cancelled.done
    assert kept.wait(DEADLINE_S)
    assert cancelled.wait(DEADLINE_S)
    assert cancelled.failures == {Tier.LOCAL: GIVEN_UP, Tier.DURABLE: GIVEN_UP}
    assert reported(rank, 3) == BOTH_GIVEN_UP
    assert kept.failures == {}
    for step in (4, 5):
        saving = rank.saver.save(step, state_of(step, 500))
        assert saving is not None, rank.reports[-1]
        assert saving.wait(DEADLINE_S)
        assert saving.failures == {}


def test_a_checkpoint_cancelled_in_advance_is_not_copied(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path / "d", local=str(tmp_path / "l"))
    known: set[SaveId] = set()
    rank.context = replace(rank.context, orders=orders_with(cancelled=known))
    rank.saver.begin(rank.context)
    state = state_of(1)
    known.update([SaveId(1, 7, 0), SaveId(2, 7, 1)])
    assert rank.saver.save(1, state) is None
    assert reported(rank, 1) == BOTH_GIVEN_UP
    assert rank.saver.save(1, state) is None
    assert len(rank.reports) == 2
    saving = rank.saver.save(2, state)
    assert saving is not None, "it is the same step of another round that is cancelled"
    assert saving.wait(DEADLINE_S)
    assert saving.failures == {}
    assert [each.name for each in (tmp_path / "l").iterdir()] == [local_name(SaveId(2, 7, 0))]


@pytest.mark.slow
def test_a_checkpoint_cancelled_during_the_copy(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    """`drop` comes after the check for cancellation and before the writer has the request."""
    rank = ranks(tmp_path / "d", local=str(tmp_path / "l"))
    model = state_of(1, 2000)["model"]  # takes long enough for the process to read a few packets meanwhile
    known: set[SaveId] = set()

    class Cancelling:
        def __reduce__(self) -> tuple[type, tuple[()]]:
            known.add(SaveId(2, 7, 0))
            rank.saver.drop([SaveId(2, 7, 0)])
            await_passed_on(writer_of(rank.saver))
            return dict, ()

    class Spoiled:
        """The result of `state_dict` is pickled only once, after the copy."""

        def state_dict(self):
            return Cancelling()

        def load_state_dict(self, state):
            raise AssertionError("never restored")

    rank.context = replace(rank.context, orders=orders_with(cancelled=known))
    rank.saver.begin(rank.context)
    first = rank.saver.save(1, {"model": model, "odd": None})
    assert first is not None
    assert first.wait(DEADLINE_S)
    with stopped(rank.writer_pid()):
        saving = rank.saver.save(2, {"model": model, "odd": Spoiled()})
        assert saving is not None
        await_passed_on(writer_of(rank.saver))
    assert saving.wait(DEADLINE_S)
    assert saving.failures[Tier.DURABLE] == GIVEN_UP
    assert rank.saver.save(3, {"model": model, "odd": None}) is not None


# ---- the process ----------------------------------------------------------------------------------------------


def test_cancellations_before_the_checkpointer_exists_are_remembered(tmp_path: Path) -> None:
    reports: list[SaveReport] = []
    checkpoints = Checkpoints(reports.append, lambda level, text: None)
    round = unsupervised_round()
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    enter = Enter(0, 0, 1, 0, 1, "127.0.0.1", store.port, "job", attempt_id=7, settings=Settings(save=str(tmp_path)))
    checkpoints.begin(enter, round, StepOrders(round._call, enter.settings))
    checkpoints.drop((SaveId(1, 7, 0),))
    try:
        assert checkpoints.get(round).save(1, state_of(1)) is None
        assert [(report.event, report.why) for report in reports] == [(SaveEvent.FAILED, GIVEN_UP)]
        second = checkpoints.get(round).save(2, state_of(2))
        assert second is not None
        assert second.wait(DEADLINE_S)
        checkpoints.drop((SaveId(2, 7, 0), SaveId(3, 7, 0), SaveId(4, 7, 0)))
        assert checkpoints.get(round).save(3, state_of(3)) is None
        await_passed_on(writer_of(checkpoints.get(round).saver))
        checkpoints.begin(enter, round, StepOrders(round._call, enter.settings))
        again = checkpoints.get(round).save(4, state_of(3))
        assert again is not None, "another round begins"
        assert again.wait(DEADLINE_S)
        assert again.failures == {}
    finally:
        checkpoints.close()
    checkpoints.drop((SaveId(4, 7, 0),))
