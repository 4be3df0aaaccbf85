"""The node-local checkpoint tier in real jobs: resuming from it after a fault, also when parts of it are lost.

In each round the trainer runs a few steps, then waits (`saving_kit.stand`) until the test injects a fault. In round 0
it waits after step 27, so step 20 is on both tiers and step 25 only on the local tier. Every later round runs seven
steps, so each round resumes five steps later than the previous one.
"""

import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from perdure.checkpoint_io.directory.claim import CLAIM

from ..cluster import core_of, freeze, lose_node, of_node, pids, ranks_of, reserves, wait_gone
from ..harness import Assignments, Event, Job

QUIET = {"PYTHONWARNINGS": "ignore", "RES_OPTIONS": "use-vc"}
QUIET_S = 0.05
LOCAL_EVERY, DURABLE_EVERY = 5, 20
FIRST = 25
"""The newest local step when round 0 waits. Each later round adds LOCAL_EVERY."""

STANDS = """
from saving_kit import stand, train_and_save
begun = {}

def restored(round, start):
    begun["at"] = start

def fault(round, step):
    if step == max(begun["at"], 20) + 7 and stand(round, step):
        raise ValueError("told to fail")

train_and_save(fault, on_restored=restored, due=True)
"""
THREE: dict[str, Any] = {"nodes": ("n0", "n1", "n2"), "nproc": 1}


def train(launch: Callable[..., Job], folder: Path, source: str = STANDS, **options: Any) -> Job:
    env = {**QUIET, **options.pop("env", {})}
    knobs: dict[str, Any] = {
        "save": str(folder / "saves"),
        "save_interval": DURABLE_EVERY,
        "non_persistent_local_ckpt_dir": str(folder / "local"),
        "non_persistent_save_interval": LOCAL_EVERY,
        "on_busy": "wait",
        "respawn": False,
        "min_world_size": 1,
    }
    return launch(source, env=env, **{**knobs, **options})


def holders(job: Job, step: int) -> list[int]:
    """Return the number of nodes that hold each rank's shard of `step`, or [] if the checkpoint is incomplete."""
    core = core_of(job)
    records = [r for r in core.state.saves.records.values() if r.step == step] if core is not None else []
    newest = max(records, key=lambda record: record.age, default=None)
    if newest is None or not newest.local.complete:
        return []
    return [len(newest.local.holders[rank]) for rank in range(newest.world_size)]


def wait_replicated(job: Job, step: int, copies: int = 1) -> None:
    """Wait until each local shard of `step` is on `copies` nodes. Replay the journal only when it stops growing."""
    journal = job.run_dir / "journal"
    seen, since, is_read = -1, 0.0, False

    def kept() -> bool:
        nonlocal seen, since, is_read
        size, now = journal.stat().st_size, time.monotonic()
        if size != seen:
            seen, since, is_read = size, now, False
        if is_read or now - since < QUIET_S:
            return False
        is_read = True
        numbers = holders(job, step)
        return bool(numbers) and min(numbers) >= copies

    job.wait_for(kept, f"{copies} copies of step {step}")


def wait_committed(job: Job, step: int) -> None:
    job.wait_log("checkpoint", f"step {step} ")


def assert_resumed(job: Job, index: int, step: int, *, local: bool = True) -> list[Event]:
    """Wait for round `index` and assert that all its ranks restored exactly the state of `step`."""
    assigned = job.wait_round(index, "resumed")
    reported = list(assigned.values())
    assert [each.more["wrong"] for each in reported] == [""] * len(reported), reported
    assert {(each.more["step"], each.more["local"]) for each in reported} == {(step, local)}, reported
    return reported


def after(job: Job, before: Assignments, index: int, dead: Iterable[int] = ()) -> Assignments:
    """Wait for round `index` and assert that all ranks except `dead` kept their processes."""
    assigned = job.wait_round(index)
    gone = set(dead)
    assert job.survivors(before, assigned, dead=gone) == len(before) - len(gone)
    return assigned


def local_folder(folder: Path, node: str, step: int) -> Path:
    """Return the directory of the newest local checkpoint of `step` on `node`."""
    return max((folder / "local" / node).glob(f"iter_{step:07d}.*"), key=lambda path: int(path.name.rpartition("-")[2]))


def names_of(folder: Path, node: str) -> list[str]:
    """Everything in the node's directory, apart from the claims of a running job and the training's record."""
    names = os.listdir(folder / "local" / node)
    return sorted(name for name in names if not name.startswith(CLAIM) and ".perdure-training-" not in name)


def steps_of(folder: Path, node: str) -> list[int]:
    return [int(name[5:12]) for name in names_of(folder, node) if name.startswith("iter_")]


def wait_steps(job: Job, folder: Path, node: str, steps: list[int]) -> None:
    """Wait until `node` holds exactly these steps, with no deletion in progress."""

    def there() -> bool:
        return steps_of(folder, node) == steps and len(names_of(folder, node)) == len(steps)

    job.wait_for(there, f"the steps {steps} on {node}")


def assert_tidy(folder: Path, nodes: Iterable[str]) -> None:
    """Assert that each node holds at most two checkpoints and no partial files."""
    for node in nodes:
        root = folder / "local" / node
        assert len(names_of(folder, node)) <= 2, names_of(folder, node)
        files = [path.name for path in root.rglob("*") if path.is_file()]
        strange = [name for name in files if not name.startswith(("__", "BAD")) and ".perdure-training-" not in name]
        assert strange == [], strange


def purge(folder: Path) -> None:
    """Remove a directory in one step, because its daemon may renew or remove its claim at the same time."""
    with tempfile.TemporaryDirectory(dir=folder.parent.parent, ignore_cleanup_errors=True) as away:
        folder.rename(Path(away, "purged"))


def lose(job: Job, folder: Path, node: str) -> None:
    """Kill a node and delete its local tier."""
    ranks = ranks_of(job, node)
    lose_node(job, node)
    wait_gone(job, ranks, 10)
    purge(folder / "local" / node)


# ---- damaged files ----------------------------------------------------------------------------------------------


def flip(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 4
    path.write_bytes(content)


def truncate(path: Path) -> None:
    with open(path, "r+b") as file:
        file.truncate(path.stat().st_size // 2)


DAMAGE: list[tuple[int, tuple[int, ...], str, Callable[[Path], None]]] = [
    (1, (1,), "__1_0.distcp", flip),
    (0, (0,), "__0.shard", flip),
    (1, (1, 0), "__1_0.distcp", truncate),
    (1, (1,), "__1.shard", Path.unlink),
    (0, (0,), "__0_0.distcp", Path.unlink),
]
"""One entry per round: the rank, the nodes on which its file is damaged, the file, and the damage. The third entry
damages both replicas of a step that is also on the durable tier.
"""


@pytest.mark.loses_work("damaged_checkpoint")
def test_resume_uses_the_newer_local_step_and_replicas_of_damaged_shards(
    launch: Callable[..., Job], tmp_path: Path
) -> None:
    job = train(launch, tmp_path, replication=1, nodes=("n0", "n1"), nproc=1)
    assigned = job.wait_round(0)
    wait_committed(job, DURABLE_EVERY)
    wait_replicated(job, FIRST, 2)
    job.set_flag("go-0")
    assigned = after(job, assigned, 1)
    assert_resumed(job, 1, FIRST)
    assert job.log("bad_save") == []
    for index, (rank, nodes, name, damage) in enumerate(DAMAGE, 1):
        step = FIRST + index * LOCAL_EVERY
        wait_replicated(job, step, 2)
        if step % DURABLE_EVERY == 0:
            wait_committed(job, step)
        for node in nodes:
            damage(local_folder(tmp_path, f"n{node}", step) / name)
        job.set_flag(f"go-{index}")
        assigned = after(job, assigned, index + 1)
        assert_resumed(job, index + 1, step)
        for node in nodes:
            job.wait_log("bad_save", f"step {step} (round {index}), local tier: shard {rank} on n{node} is bad")
    assert job.finish() == 0
    job.assert_rounds(len(DAMAGE) + 2)
    assert_tidy(tmp_path, job.nodes)


# ---- nodes ---------------------------------------------------------------------------------------------------------


@pytest.mark.smoke
def test_with_replicas_a_lost_node_loses_no_checkpoint(launch: Callable[..., Job], tmp_path: Path) -> None:
    """Rank 1's node is lost and a hot spare takes over. Then rank 0's is replaced by a node with an empty tier."""
    job = train(launch, tmp_path, replication=1, active_world_size=2, **THREE)
    first = job.wait_round(0)
    assert of_node(first, "n2") == set()
    wait_replicated(job, FIRST, 2)
    lose(job, tmp_path, "n1")
    second = after(job, first, 1, dead={1})
    assert of_node(second, "n2") == {1}
    assert_resumed(job, 1, FIRST)
    assert (local_folder(tmp_path, "n2", FIRST) / "__1.shard").exists(), "a rank keeps its own shard"

    wait_replicated(job, FIRST + 5, 2)
    job.start_agent("n1")
    job.wait_for(lambda: reserves(job) == {"n1/0"}, "the new process of n1 at the barrier")
    lose(job, tmp_path, "n0")
    third = after(job, second, 2, dead={0})
    assert of_node(third, "n1") == {0}
    assert_resumed(job, 2, FIRST + 5)
    assert (local_folder(tmp_path, "n1", FIRST + 5) / "__0.shard").exists()

    wait_replicated(job, FIRST + 10, 2)
    job.set_flag("go-2")
    after(job, third, 3)
    assert_resumed(job, 3, FIRST + 10)
    wait_replicated(job, FIRST + 15, 2)
    for node in ("n1", "n2"):
        wait_steps(job, tmp_path, node, [FIRST + 10, FIRST + 15])  # fetched shards are pruned too
    assert job.finish() == 0
    job.assert_rounds(4)
    assert job.log("bad_save") == []
    assert_tidy(tmp_path, ("n1", "n2"))


@pytest.mark.release
def test_without_replicas_a_lost_node_loses_the_local_checkpoints(launch: Callable[..., Job], tmp_path: Path) -> None:
    job = train(launch, tmp_path, nodes=("n0", "n1"), nproc=1)
    first = job.wait_round(0)
    wait_committed(job, DURABLE_EVERY)
    wait_replicated(job, FIRST)
    lose(job, tmp_path, "n1")
    after(job, first, 1, dead={1})
    assert_resumed(job, 1, DURABLE_EVERY, local=False)
    assert job.finish() == 0
    job.assert_rounds(2)


@pytest.mark.release
def test_a_smaller_world_resumes_from_the_shards_of_a_larger_one(launch: Callable[..., Job], tmp_path: Path) -> None:
    knobs: dict[str, Any] = {"replication": 1, "min_world_size": 2}
    job = train(launch, tmp_path, **knobs, **THREE)
    first = job.wait_round(0)
    wait_replicated(job, FIRST, 2)
    lose(job, tmp_path, "n0")
    second = after(job, first, 1, dead={0})
    assert sorted(second) == [0, 1]
    assert_resumed(job, 1, FIRST)
    wait_replicated(job, FIRST + 5, 2)
    job.set_flag("go-1")
    after(job, second, 2)
    assert_resumed(job, 2, FIRST + 5)
    assert job.finish() == 0
    job.assert_rounds(3)
    assert job.log("bad_save") == []


@pytest.mark.loses_work("damaged_checkpoint", "missing_checkpoint")
def test_atomic_shards_are_restored_from_the_own_node_only(launch: Callable[..., Job], tmp_path: Path) -> None:
    """Each rank reads its own node's shard. Another rank's shard never substitutes for a lost one."""
    job = train(launch, tmp_path, nodes=("n0", "n1"), nproc=1, non_persistent_local_ckpt_algo="atomic")
    first = job.wait_round(0)
    wait_replicated(job, FIRST)
    wait_committed(job, DURABLE_EVERY)
    purge(tmp_path / "saves")
    job.set_flag("go-0")
    after(job, first, 1)
    assert_resumed(job, 1, FIRST)
    for node, rank in (("n0", 0), ("n1", 1)):
        found = [path.name for path in local_folder(tmp_path, node, FIRST).glob("*.shard")]
        assert found == [f"__{rank}.shard"], "no shard may be fetched from the other node"
    wait_replicated(job, FIRST + 5)
    wait_steps(job, tmp_path, "n0", [FIRST, FIRST + 5])
    purge(tmp_path / "local" / "n0")
    job.set_flag("go-1")
    job.wait_log("bad_save", f"step {FIRST + 5} (round 1), local tier: shard 0 on n0 is bad")
    assert job.wait_end() == 95
    assert [each.round for each in job.events("resumed", rank=0)] == [0, 1]


# ---- checkpoints that cannot be trained from -----------------------------------------------------------------------

POISONED = """
from saving_kit import stand, train_and_save
begun = {}

def restored(round, start):
    begun["at"] = start

def fault(round, step):
    if round.index == 0 and step == 27 and stand(round, step):
        raise ValueError("told to fail")
    if round.index and step == begun["at"] + 3 and (begun["at"] == 25 or ALWAYS):
        raise FloatingPointError("the loss is NaN")

train_and_save(fault, on_restored=restored, due=True)
"""


@pytest.mark.release
@pytest.mark.parametrize("always", [False, True])
@pytest.mark.loses_work("suspect_state")
def test_a_local_checkpoint_stays_quarantined_only_if_an_older_one_trains(
    launch: Callable[..., Job], tmp_path: Path, always: bool
) -> None:
    """The same error occurs three steps after restoring step 25 or, with `always`, after every restore.

    The job retries, then tries a new process, and only then the older checkpoint.
    """
    source = POISONED.replace("ALWAYS", str(always))
    job = train(launch, tmp_path, source, nodes=("n0",), nproc=1, num_in_job_restarts=3, respawn=False)
    job.wait_round(0)
    wait_committed(job, DURABLE_EVERY)
    wait_replicated(job, FIRST)
    job.set_flag("go-0")
    if always:
        assert job.wait_end() == 93, job.reason()
        assert "the checkpoint is not the cause" in job.reason()
    else:
        last = job.wait_round(4)
        assert_resumed(job, 4, DURABLE_EVERY, local=True)
        assert job.survivors(job.wait_round(3), last) == 1, "the rank must keep its process for the fallback"
        assert job.finish() == 0
    reported = [(each.more["step"], each.more["local"]) for each in job.events("resumed")][1:]
    assert reported == [(FIRST, True)] * 3 + [(DURABLE_EVERY, True)]
    assert (len(job.log("struck")), len(job.log("quarantine_lifted"))) == (1, always)
    assert (tmp_path / "saves" / f"iter_{DURABLE_EVERY:07d}").exists(), "quarantine must not delete a checkpoint"


# ---- the tier alone ------------------------------------------------------------------------------------------------

GOES_ON = f"""
import time
from saving_kit import train_and_save
from trainer_kit import has_flag

def fault(round, step):
    while round.index == 0 and step > ({FIRST} if has_flag("go-0") else {LOCAL_EVERY}):
        round.ping(step)
        time.sleep(0.005)

train_and_save(fault, due=True)
"""
MANY_STEPS = 60
MANY = f"""
from saving_kit import stand, train_and_save
from trainer_kit import step_together

def fault(round, step):
    if round.index == 0:
        step_together(round, step)  # a rank that runs ahead would pile up incomplete checkpoints
    if round.index == 0 and step == {MANY_STEPS} + 1 and stand(round, step):
        raise ValueError("told to fail")

train_and_save(fault, due=True, step_s=0.03)
"""


@pytest.mark.release
def test_stalled_replication_keeps_the_last_replicated_checkpoint(launch: Callable[..., Job], tmp_path: Path) -> None:
    knobs: dict[str, Any] = {"save": None, "save_interval": None, "replication": 1, "nodes": ("n0", "n1")}
    job = train(launch, tmp_path, GOES_ON, nproc=1, **knobs)
    job.wait_round(0)
    wait_replicated(job, LOCAL_EVERY, 2)
    daemons = pids(job, "daemon")
    for daemon in daemons:
        freeze(daemon)
    job.set_flag("go-0")
    wait_replicated(job, FIRST)
    lose_node(job, "n1")
    job.wait_round(1)  # until then, the lost node's daemon could still serve a shard
    for daemon in daemons:
        with suppress(ProcessLookupError):
            os.kill(daemon, signal.SIGCONT)
    assert_resumed(job, 1, LOCAL_EVERY)
    assert len(job.log("copies_lag")) == 1
    assert job.finish() == 0


@pytest.mark.release
def test_the_local_tier_alone_survives_many_checkpoints_a_fault_and_a_new_job(
    launch: Callable[..., Job], tmp_path: Path
) -> None:
    """Pruning keeps up with saving. The second job has more ranks, and one node has lost its directory."""
    knobs: dict[str, Any] = {
        "save": None,
        "save_interval": None,
        "non_persistent_save_interval": 2,
        "replication": 1,
        "nodes": ("n0", "n1"),
    }
    job = train(launch, tmp_path, MANY, nproc=1, **knobs)
    first = job.wait_round(0)
    counts: list[int] = []

    def saved() -> bool:
        counts.extend(len(steps_of(tmp_path, node)) for node in job.nodes)
        return sum(each.more["step"] == MANY_STEPS for each in job.events("saved")) == len(first)

    job.wait_for(saved, "the last save of the round")
    assert max(counts) <= 20, f"two are complete, two are written; deleting is behind, and keeps up: {counts}"
    wait_replicated(job, MANY_STEPS, 2)
    job.wait_for(lambda: all(len(names_of(tmp_path, node)) == 2 for node in job.nodes), "two saves on each node")
    job.set_flag("go-0")
    after(job, first, 1)
    assert_resumed(job, 1, MANY_STEPS)
    assert job.finish() == 0
    job.assert_rounds(2)
    assert_tidy(tmp_path, job.nodes)

    shutil.rmtree(tmp_path / "local" / "n1")
    newest = max(steps_of(tmp_path, "n0"))
    job = train(launch, tmp_path, "from saving_kit import train_and_save\ntrain_and_save(due=True)", nproc=2, **knobs)
    assert_resumed(job, 0, newest)
    assert job.finish() == 0
    job.assert_rounds(1)
    assert_tidy(tmp_path, job.nodes)
