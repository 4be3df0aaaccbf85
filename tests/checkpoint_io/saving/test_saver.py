"""Saving as a training function does, with the real writer process and real directories, but no controller."""

import gc
import os
import pkgutil
import signal
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from time import monotonic
from typing import Any

import pytest
import torch
from torch.distributed import HashStore

from perdure.checkpoint_io.api.load import load, read_back
from perdure.checkpoint_io.directory.catalog import newest_usable, reports_of, scan_durable
from perdure.checkpoint_io.directory.local_scan import scan_local
from perdure.checkpoint_io.format.names import MANIFEST, committed_name
from perdure.checkpoint_io.format.sidecar import decode_sidecar
from perdure.checkpoint_io.saving import staging
from perdure.checkpoint_io.state.round_context import RoundContext
from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, ShardFailure, Tier
from perdure.protocol.host.memory import AvailableMemory

from ...mentions import Mentions
from ...suites import in_release
from ..contexts import control_with
from .saving_ranks import DEADLINE_S, LARGE, Rank, state_of, stopped, two_ranks
from .saving_ranks import ranks as ranks


def spoil(state: dict[str, Any]) -> None:
    for tensor in state["model"].values():
        tensor.fill_(-1.0)
    state["optimizer"]["lr"] = -1.0
    state["step"] = -1


def test_what_is_changed_after_the_call_is_not_saved(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path)
    for step in range(1, 21):
        state = state_of(step)
        future = rank.publish(step, state)
        spoil(state)
        assert future.result(DEADLINE_S).step == step
        found = read_back(tmp_path / committed_name(step))
        assert torch.equal(found["model"]["layer.3"], torch.full(LARGE, float(step)))
        assert found["optimizer"] == {"lr": step, "groups": [{"params": [0, 1]}]}
        assert found["step"] == step
    assert rank.notes == []


def test_the_layout_follows_the_state(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path)
    for step, tensors in enumerate((2, 9, 9, 1), 1):
        state = {**state_of(step, tensors), "more": torch.arange(tensors)}
        future = rank.publish(step, state)
        spoil(state)
        future.result(DEADLINE_S)
        found = read_back(tmp_path, step=step)
        assert len(found["model"]) == tensors
        assert found["more"].tolist() == list(range(tensors))
        assert all((tensor == step).all() for tensor in found["model"].values())


def test_no_reference_to_the_state_is_kept(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path)
    state = state_of(1)
    tensors = [weakref.ref(tensor) for tensor in state["model"].values()]
    rank.saver.prepare(state)
    rank.saved(1, state)
    del state
    gc.collect()
    assert [ref() for ref in tensors] == [None] * 5


def test_a_checkpoint_is_skipped_or_waits_when_the_buffers_are_busy(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path)
    rank.saved(1, state_of(1))
    with stopped(rank.writer_pid()):
        futures = [rank.publish(step, state_of(step)) for step in (2, 3)]
        assert rank.saver.save(4, state_of(4)) is None
        assert rank.reports[-1].event is SaveEvent.FAILED
        assert rank.reports[-1].why == "skipped: both buffers are in use (being written: step 2, 3)"
        assert rank.reports[-1].failure is ShardFailure.BUSY
        assert [(f.save.step, f.event, f.tier) for f in rank.reports[1:]] == [(4, SaveEvent.FAILED, Tier.DURABLE)]
    assert [future.result(DEADLINE_S).step for future in futures] == [2, 3]
    rank.saved(5, state_of(5))
    waiting = ranks(tmp_path, on_busy="wait")
    waiting.saver.begin(RoundContext(0, 1, 8, 0))
    waiting.context = RoundContext(0, 1, 8, 0)
    waiting.saved(6, state_of(6))
    for step in range(7, 15):
        assert waiting.saver.save(step, state_of(step)) is not None
    assert waiting.saver.finish(DEADLINE_S) == []


def test_the_last_checkpoint_waits_for_a_buffer_and_goes_to_the_durable_tier(tmp_path, ranks, monkeypatch):
    rank = ranks(tmp_path / "durable", local=str(tmp_path / "local"), save_interval=9, non_persistent_save_interval=1)
    assert rank.saver.save(1, state_of(1)).wait(DEADLINE_S)
    acquire, writer = staging.Staging.acquire, rank.writer_pid()

    def continue_writer_if_waiting(self, limit_s):
        if limit_s:
            os.kill(writer, signal.SIGCONT)
        return acquire(self, limit_s)

    monkeypatch.setattr(staging.Staging, "acquire", continue_writer_if_waiting)
    with stopped(writer):
        assert [rank.saver.save(step, state_of(step)) is not None for step in (2, 3, 4)] == [True, True, False]
        assert rank.saver.save(5, state_of(5), last=True).wait(DEADLINE_S)
    assert [(each.save.step, each.why) for each in rank.reports if each.tier is Tier.DURABLE] == [(5, "")]
    assert [rank.saver.save(step, state_of(step), last=True) for step in (3, 4, 5)] == [None] * 3
    local_only, skipped, saved = rank.notes[-3:]
    assert local_only == Mentions("local tier only", "last=True")
    assert "although its first checkpoint was skipped; pass last=True on all ranks" in skipped
    assert "step 5 was already saved" in saved


def test_the_state_is_streamed_until_a_memory_shortage_ends(
    tmp_path: Path, ranks: Callable[..., Rank], monkeypatch: pytest.MonkeyPatch
) -> None:
    rank = ranks(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(staging, "room", lambda: AvailableMemory(5000, "the control group /x"))
        for step in (1, 2):
            rank.saved(step, state_of(step))
            assert (read_back(tmp_path, step=step)["model"]["layer.4"] == step).all()
    [warning] = rank.notes
    assert "training waits while checkpoints are written, because staging needs" in warning
    with stopped(rank.writer_pid()):
        assert not rank.saver.save(3, state_of(3)).done


def test_a_layout_is_sent_again_after_layouts_that_lacked_memory(
    tmp_path: Path, ranks: Callable[..., Rank], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The writer remembers only the last few layouts, including those that could not be allocated."""
    rank = ranks(tmp_path)
    rank.saved(1, state_of(1))
    with monkeypatch.context() as patch:
        patch.setattr(staging, "room", lambda: AvailableMemory(0, "the control group /x"))
        for step in range(2, 8):
            assert rank.saver.save(step, state_of(step, 5 + step)).done
    rank.saved(9, state_of(9))


def test_ranks_that_lacked_memory_write_their_share_of_what_was_agreed_on(
    tmp_path: Path, ranks: Callable[..., Rank], monkeypatch: pytest.MonkeyPatch
) -> None:
    """They do not ask the other ranks again, which would not answer."""
    store = HashStore()
    both = [ranks(tmp_path, rank, 2, lambda: store) for rank in range(2)]
    with monkeypatch.context() as patch:
        patch.setattr(staging, "room", lambda: AvailableMemory(0, "the control group /x"))
        with ThreadPoolExecutor(2) as threads:
            assert list(threads.map(lambda rank: rank.saver.save(1, state_of(1)).done, both)) == [True, True]
    assert sorted(len(decode_sidecar(path.read_bytes()).held) for path in tmp_path.glob("*/*.shard")) == [2, 3]
    began = monotonic()
    assert both[0].saver.save(2, state_of(2)) is not None
    assert monotonic() - began < 4, "nobody was waited for"
    assert not any("writes all that it holds" in note for note in both[0].notes), both[0].notes


def test_prepare_leaves_a_fresh_optimizer_fresh(tmp_path, ranks):
    """torch's `get_state_dict` steps a fresh optimizer, which would advance Adam's step count."""
    from torch.distributed.checkpoint.state_dict import get_state_dict

    class Counting(torch.optim.Adam):
        calls = 0

        def step(self, closure=None):
            self.calls += 1
            group = self.param_groups[0]
            group["step"] = group.get("step", 0) + 1  # as in Apex's FusedAdam
            group["ticks"] += 1
            self.counters["calls"][0] += 1
            self.counters["calls"][1].add_(1)
            super().step()

    model = torch.nn.Linear(2, 2)
    optimizer = Counting(
        [{"params": model.parameters(), "ticks": torch.tensor(0), "device": (device := torch.device("cpu"))}], lr=0.5
    )
    counters = [0, torch.tensor(0)]
    optimizer.counters = {"calls": counters, "cycle": vars(optimizer)}

    class AppState:
        def state_dict(self):
            return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))

        def load_state_dict(self, state):
            raise NotImplementedError

    saver = ranks(tmp_path).saver
    for _ in range(2):
        saver.prepare({"app": AppState()})
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    group = optimizer.param_groups[0]
    assert [optimizer.state[model.bias]["step"], group["step"], group["ticks"], optimizer.calls, *counters] == [2] * 6
    assert group["lr"] == 0.5
    assert group["device"] is device


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize("attempts", [3, in_release(10)])
def test_children_that_are_forked_after_prepare_hold_up_no_save(
    tmp_path: Path, ranks: Callable[..., Rank], attempts: int
) -> None:
    """A DataLoader forks right after `restore`. No worker may keep a pipe that the writer's start waits on."""
    for attempt in range(attempts):
        rank = ranks(tmp_path / str(attempt))
        rank.saver.prepare(state_of(1))
        children: list[int] = []
        for _ in range(4):
            pid = os.fork()
            if pid == 0:
                signal.pause()
                os._exit(0)
            children.append(pid)
        try:
            rank.saved(1, state_of(1))
        finally:
            for pid in children:
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)


@pytest.mark.parametrize("work", ["buffers.build_layout", "staging_buffer.Layout.constant_parts"])
def test_no_child_is_forked_while_a_thread_of_ours_is_in_torch(
    tmp_path: Path, ranks: Callable[..., Rank], monkeypatch: pytest.MonkeyPatch, work: str
) -> None:
    """The child would inherit libc's locks, which `held` stands for."""
    name = f"perdure.checkpoint_io.saving.{work}"
    real, held, begun, forked = pkgutil.resolve_name(name), threading.Lock(), threading.Event(), threading.Event()

    def slowly(*arguments: object, **named: object) -> object:
        with held:
            begun.set()
            forked.wait(0.3)
        return real(*arguments, **named)

    monkeypatch.setattr(name, slowly)
    ranks(tmp_path).saver.prepare(state_of(1))
    assert begun.wait(120)
    if not (pid := os.fork()):
        os._exit(held.locked())
    forked.set()
    assert os.waitpid(pid, 0)[1] == 0


def test_what_cannot_be_saved_costs_no_buffer(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path)
    for step in range(1, 5):
        with pytest.raises(TypeError, match=r"optimizer\.hook"):
            rank.saver.save(step, {"w": torch.ones(3), "optimizer": {"hook": lambda: None}})
    rank.saved(9, {"w": torch.ones(3), "optimizer": {"hook": None}})


def test_a_buffer_lost_to_an_interrupt_is_released_in_the_next_round(
    tmp_path: Path, ranks: Callable[..., Rank]
) -> None:
    rank = ranks(tmp_path)
    rank.saved(1, state_of(1))

    def interrupted() -> Any:
        raise KeyboardInterrupt

    for round in range(1, 4):
        rank.saver.begin(replace(rank.context, round=round, control=control_with(atomic=interrupted)))
        with pytest.raises(KeyboardInterrupt):
            rank.saver.save(2, state_of(2))
    rank.context = replace(rank.context, round=4)
    rank.saver.begin(rank.context)
    with stopped(rank.writer_pid()):
        assert [rank.saver.save(step, state_of(step)) is not None for step in (2, 3, 4)] == [True, True, False]


def test_the_step_must_be_an_integer_in_range(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path)
    for step in (-1, 1 << 63):
        with pytest.raises(ValueError, match="the step must be between 0 and"):
            rank.saver.save(step, state_of(1))
    for wrong in (3.0, "3", state_of(1)):
        with pytest.raises(TypeError, match=f"step must be an int, not a {type(wrong).__name__}"):
            rank.saver.save(wrong, state_of(1))
        with pytest.raises(TypeError, match="step must be an int"):
            rank.saver.due(wrong)
    rank.saved((1 << 63) - 1, state_of(1))


def test_a_forked_child_cannot_save(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path)
    rank.saved(1, state_of(1))
    read, write = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            rank.saver.save(2, state_of(2))
        except RuntimeError as error:
            os.write(write, str(error).encode())
        finally:
            os._exit(0)
    os.close(write)
    with open(read) as said:
        assert "a forked child, such as a DataLoader worker, is not a rank" in said.read()
    os.waitpid(pid, 0)
    rank.saved(2, state_of(2))


def test_an_incompatible_torch_does_not_stop_a_save(
    tmp_path: Path, ranks: Callable[..., Rank], monkeypatch: pytest.MonkeyPatch
) -> None:
    rank = ranks(tmp_path)
    monkeypatch.delattr("torch.distributed.checkpoint.filesystem._StorageInfo")
    for step in (1, 2):
        assert rank.saved(step, {"w": torch.ones(4)}) is not None
    assert torch.equal(read_back(tmp_path / committed_name(2))["w"], torch.ones(4))


def test_the_garbage_collector_is_paused_during_a_save(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    collecting = []
    ranks(tmp_path).saver.save(1, state_of(1), before_copy=lambda step: collecting.append(gc.isenabled()))
    assert collecting == [False]
    assert gc.isenabled()


def test_in_the_foreground(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path, async_save=False)
    saving = rank.saver.save(3, state_of(3))
    assert saving is not None
    assert saving.done
    assert saving.failures == {}
    assert [report.event for report in rank.reports] == [SaveEvent.WRITTEN]


def test_a_disk_error_is_reported_and_training_continues(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    blocked = tmp_path / "file"
    blocked.write_text("no folder can be made here")
    rank = ranks(blocked, save_timeout=2.0)
    saving = rank.saver.save(1, state_of(1))
    assert saving is not None
    assert saving.wait(DEADLINE_S)
    assert str(blocked) in saving.failures[Tier.DURABLE]
    assert [(report.event, report.tier) for report in rank.reports] == [(SaveEvent.FAILED, Tier.DURABLE)]


def test_intervals_choose_the_tiers(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path / "durable", local=str(tmp_path / "local"), save_interval=4, non_persistent_save_interval=2)
    assert [step for step in range(1, 9) if rank.saver.due(step)] == [2, 4, 6, 8]
    for step in (2, 4, 5):
        saving = rank.saver.save(step, state_of(step))
        assert saving is not None
        assert saving.wait(DEADLINE_S)
    reported = [(report.save.step, report.tier) for report in rank.reports]
    assert reported == [(2, Tier.LOCAL), (4, Tier.LOCAL), (4, Tier.DURABLE), (5, Tier.LOCAL), (5, Tier.DURABLE)]
    assert {report.node for report in rank.reports if report.tier is Tier.LOCAL} == {"n0"}


def test_an_automatic_interval_leaves_other_steps_to_the_local_tier(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    knobs = {"local": str(tmp_path / "local"), "save_interval": "continuous", "non_persistent_save_interval": 4}
    rank = ranks(tmp_path / "durable", **knobs)
    for step in range(1, 11):
        if rank.saver.due(step):
            saving = rank.saver.save(step, state_of(step))
            assert saving is not None
            assert saving.wait(DEADLINE_S)
    reported = [(report.save.step, report.tier, report.alone) for report in rank.reports]
    assert reported[:2] == [(4, Tier.LOCAL, True), (8, Tier.LOCAL, True)]
    assert reported[2:] == [(10, Tier.LOCAL, False), (10, Tier.DURABLE, False)]


def test_a_new_round_drops_what_the_last_one_left(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path)
    rank.saved(1, state_of(1))
    with stopped(rank.writer_pid()):
        old = rank.saver.save(2, state_of(2))
        rank.context = RoundContext(0, 1, 7, 1)
        rank.saver.begin(rank.context)
        assert old is not None
        assert old.failures == {Tier.DURABLE: "its round is over"}
    future = rank.publish(2, state_of(22))
    assert future.result(DEADLINE_S).round == 1
    assert read_back(tmp_path, step=2)["step"] == 22
    assert [name.name for name in tmp_path.iterdir() if "saving" in name.name] == []


def test_a_killed_writer_costs_no_checkpoint(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path)
    rank.saved(1, state_of(1))
    pid = rank.writer_pid()
    os.kill(pid, signal.SIGSTOP)
    saving = rank.saver.save(2, state_of(2))
    os.kill(pid, signal.SIGKILL)
    assert saving is not None
    assert saving.wait(DEADLINE_S)
    assert not saving.failures
    rank.saved(3, state_of(3))
    assert rank.writer_pid() != pid
    newest = newest_usable(tmp_path)
    assert newest is not None


def test_what_all_ranks_hold_is_written_once(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    _master, both = two_ranks(ranks, tmp_path)
    for rank in both:
        rank.saver.prepare(state_of(4))
    futures = [rank.publish(4, state_of(4)) for rank in both]
    assert [future.result(DEADLINE_S).step for future in futures] == [4, 4]
    folder = tmp_path / committed_name(4)
    sidecars = [decode_sidecar((folder / f"__{rank}.shard").read_bytes()) for rank in range(2)]
    names = [{item.fqn for item in sidecar.items} for sidecar in sidecars]
    assert names[0] & names[1] == {"step", "optimizer.lr", "optimizer.groups.0.params"}, "values are kept by each"
    assert len(names[0] | names[1]) == 8
    assert all(sidecar.held for sidecar in sidecars)
    found = state_of(0)
    assert load(tmp_path, found) == 4
    assert found["step"] == 4


def test_per_rank_data_does_not_prevent_sharing_the_rest(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    _master, both = two_ranks(ranks, tmp_path)
    states = [{**state_of(4), f"stage{rank.context.rank}": torch.full((3,), rank.context.rank)} for rank in both]
    for rank, state in zip(both, states, strict=True):
        rank.saver.prepare(state)
    for future in [rank.publish(4, state) for rank, state in zip(both, states, strict=True)]:
        future.result(DEADLINE_S)
    found = read_back(tmp_path, step=4)
    assert found["stage0"].tolist() == [0, 0, 0]
    assert found["stage1"].tolist() == [1, 1, 1]
    assert len(found["model"]) == 5
    folder = tmp_path / committed_name(4)
    names = [{item.fqn for item in decode_sidecar((folder / f"__{n}.shard").read_bytes()).items} for n in range(2)]
    assert {name for name in names[0] & names[1] if name.startswith("model")} == set()
    assert [rank.notes for rank in both] == [[], []]


def test_a_failed_shard_prevents_the_commit(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    _master, both = two_ranks(ranks, tmp_path)
    for rank in both:
        rank.saver.prepare(state_of(4))
    for future in [rank.publish(4, state_of(4)) for rank in both]:
        future.result(DEADLINE_S)
    futures = [rank.committer.expect(SaveId(5, 7, 0)) for rank in both]
    assert both[0].saver.save(5, state_of(5)) is not None
    both[1].committer.on_report(SaveReport(SaveId(5, 7, 0), SaveEvent.FAILED, Tier.DURABLE, 1, why="ENOSPC"))
    for future in futures:
        with pytest.raises(OSError, match="rank 1: failed: ENOSPC"):
            future.result(DEADLINE_S)
    assert load(tmp_path, state_of(0)) == 4


def test_a_save_that_no_other_rank_makes_is_written_in_full(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    """`if rank == 0: save`: the other ranks never send their checksums."""
    store = HashStore()
    rank = ranks(tmp_path, 0, 2, lambda: store, save_timeout=20.0)
    saving = rank.saver.save(1, state_of(1))
    assert saving is not None
    assert saving.wait(DEADLINE_S)
    assert not saving.failures
    [sidecar] = [decode_sidecar(path.read_bytes()) for path in tmp_path.glob("*/*.shard")]
    assert (len(sidecar.items), sidecar.held) == (8, ())


def test_a_checkpoint_records_its_function(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    """On both tiers. The first function is not recorded, as in earlier formats."""
    rank = ranks(tmp_path / "d", local=str(tmp_path / "l/n0"))
    rank.saved(1, state_of(1))
    assert b"function" not in (tmp_path / "d" / committed_name(1) / MANIFEST).read_bytes()
    rank.context = RoundContext(0, 1, 7, 1, function=2)
    rank.saver.begin(rank.context)
    rank.saved(2, state_of(2))
    reported = reports_of([*scan_durable(tmp_path / "d"), *scan_local(tmp_path / "l", "n0")])
    assert {(each.save.step, each.tier, each.function) for each in reported} == {
        (step, tier, function) for step, function in ((1, 0), (2, 2)) for tier in Tier
    }


class Own:
    """A class that only this program can unpickle."""


def test_any_rank_with_a_value_that_needs_trust_logs_it(tmp_path: Path, ranks: Callable[..., Rank]) -> None:
    rank = ranks(tmp_path, 1, 2)
    for step in (1, 2):
        rank.saver.save(step, {"w": torch.ones(3), "mine": Own()})
    [reported] = [note for note in rank.notes if "trust=True" in note]
    assert "mine" in reported
    assert ".Own" in reported
