"""A checkpoint is cancelled on all ranks if, and only if, it can no longer complete."""

import msgspec
import pytest

from perdure.controller.core.saves.tracking.cancellation import LISTED
from perdure.controller.core.state.commands import SendDirective
from perdure.controller.core.state.events import Opened
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, SaveId, ShardFailure, Tier
from perdure.protocol.messages.controller_agent import Phase
from perdure.protocol.settings import Settings

from ...harness import RANK
from ...harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness
from ...phases.completion import complete

BOTH_TIERS = (LOCAL, DURABLE)
SKIPPED = "skipped: both buffers are in use"


def failed(
    core: SavingHarness,
    step: int,
    rank: int = 3,
    tiers: tuple[Tier, ...] = BOTH_TIERS,
    *,
    why: str = SKIPPED,
    failure: ShardFailure = ShardFailure.BUSY,
    round: int = 0,
    alone: bool = False,
) -> SaveId:
    """Report a failed shard, on one tier after the other."""
    save = core.save(step, round)
    agent = core.assigned[rank].split("/")[0]
    for tier in tiers:
        node = core.nodes[agent] if tier is LOCAL else ""
        core.report_saves(
            agent, core.save_report(save, SaveEvent.FAILED, tier, rank, node, why=why, failure=failure, alone=alone)
        )
    return save


def cancelled(core: SavingHarness, agent: str = "n0") -> list[int]:
    """Return the steps that the agent's ranks must abandon."""
    return [save.step for save in core.order(agent).cancelled]


def directed(core: SavingHarness) -> int:
    return sum(isinstance(each, SendDirective) for each in core.commands)


def test_a_skip_by_one_rank_cancels_the_checkpoint_with_one_broadcast() -> None:
    core = SavingHarness((2, 2)).open()
    core.written(100, LOCAL, ranks=(0,))
    before = directed(core)
    save = failed(core, 100)
    assert [core.order(agent).cancelled for agent in core.nodes] == [(save,), (save,)]
    assert directed(core) == before + 2
    for rank in (0, 1, 2):
        failed(core, 100, rank, (DURABLE,) if rank == 0 else BOTH_TIERS, failure=ShardFailure.GIVEN_UP)
    assert core.pruned("n0", DURABLE) == [100]
    assert core.pruned("n0", LOCAL) == [100], "rank 0 had written it there"
    assert [line.partition(" tier")[0] for line in core.logged("save_failed")] == [
        "step 100 (round 0), local",
        "step 100 (round 0), durable",
    ], "cancellations by the other ranks are not logged"


def test_a_checkpoint_that_can_complete_on_some_tier_is_not_cancelled() -> None:
    core = SavingHarness((2, 2)).open()
    failed(core, 100, tiers=(LOCAL,))
    failed(core, 200, tiers=(DURABLE,), why="ENOSPC", failure=ShardFailure.ERROR)
    core.written(300, LOCAL)
    failed(core, 300, tiers=(DURABLE,))
    assert cancelled(core) == []
    failed(core, 100, 0, tiers=(DURABLE,))
    assert cancelled(core) == [100], "each tier lacks another rank's shard"
    core.published(400)
    failed(core, 400, tiers=(LOCAL,), why="ENOSPC", failure=ShardFailure.ERROR)
    assert cancelled(core) == [100]


@pytest.mark.parametrize(
    ("changes", "alone", "tiers"),
    [
        ({"save": None}, False, (LOCAL,)),
        ({"non_persistent_local_ckpt_dir": None}, False, (DURABLE,)),
        ({}, True, (LOCAL,)),
        ({}, False, BOTH_TIERS),
    ],
)
def test_only_the_target_tiers_count(changes: dict[str, object], alone: bool, tiers: tuple[Tier, ...]) -> None:
    settings: Settings = msgspec.structs.replace(BOTH, **changes)
    core = SavingHarness((2, 2), settings).open()
    for tier in tiers:
        assert core.state.round.checkpoints.cancelled == ()
        failed(core, 100, tiers=(tier,), alone=alone)
    assert cancelled(core) == [100]


def test_no_broadcast_if_all_ranks_have_already_failed() -> None:
    core = SavingHarness((1,), msgspec.structs.replace(RANK, save="/save")).open()
    before = directed(core)
    failed(core, 100, 0, (DURABLE,))
    assert cancelled(core) == []
    assert core.pruned("n0", DURABLE) == [100]
    assert directed(core) == before + 1, "to delete it"


def test_a_failed_replication_cancels_nothing() -> None:
    core = SavingHarness((1, 1), msgspec.structs.replace(BOTH, save=None, replication=1)).open()
    save = core.written(100, LOCAL, ranks=(0,))
    core.report_saves("n1", core.save_report(save, SaveEvent.FAILED, LOCAL, 0, "host1", world_size=0, why="refused"))
    assert cancelled(core) == []


def test_the_cancelled_list_is_sorted_bounded_and_drops_settled_checkpoints() -> None:
    core = SavingHarness((2, 2)).open()
    for step in (300, 100):
        failed(core, step)
    assert cancelled(core) == [100, 300]
    for rank in (0, 1, 2):
        failed(core, 100, rank, failure=ShardFailure.GIVEN_UP)
    failed(core, 200)
    assert cancelled(core) == [200, 300]
    for step in range(1000, 1000 + 2 * LISTED):
        failed(core, step)
    assert cancelled(core) == list(range(1000 + LISTED, 1000 + 2 * LISTED))


def test_cancellations_apply_only_to_the_current_running_round() -> None:
    core = SavingHarness((2, 2)).open()
    failed(core, 100)
    core.fault("n1/0")
    assert core.phase is JobPhase.ABORTING
    assert cancelled(core) == []
    core.settle()
    assert core.order("n0").phase is Phase.RUN
    assert cancelled(core) == []
    failed(core, 200, round=0)
    assert cancelled(core) == [], "a report that comes after its round"
    failed(core, 100, round=1)
    assert [save.round for save in core.order("n0").cancelled] == [1]
    core.returns("n0/0")
    assert core.phase is JobPhase.COMPLETING
    assert cancelled(core) == [100], "the others wait for what they have saved"
    complete(core)
    assert core.order("n0").phase is Phase.RELEASE
    assert cancelled(core) == []


def test_cancellations_survive_a_controller_restart() -> None:
    core = SavingHarness((2, 2)).open()
    save = failed(core, 100)
    core.do(Opened("job", 1, 2, 2, BOTH))
    core.attach()
    assert [core.order(agent).cancelled for agent in core.nodes] == [(save,), (save,)]
