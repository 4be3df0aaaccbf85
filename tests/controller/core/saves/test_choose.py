"""All ranks resume from one checkpoint: the greatest step that is complete and reachable."""

import msgspec
import pytest

from perdure.controller.core.state.events import Attached, Opened
from perdure.controller.core.state.resume_plan import PLACES_LIMIT
from perdure.protocol.checkpoints import Resume, SaveEvent, SaveId, ShardPlace, checkpoint_digest, holders_of
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.faults import Fault, FaultKind
from perdure.protocol.host.process_id import ProcessId
from perdure.protocol.messages.agent_rank import RANK_MESSAGE_LIMIT, Enter
from perdure.protocol.messages.codec import encode_rank
from perdure.protocol.messages.controller_agent import SlotPhase
from perdure.protocol.names import Slot

from ....mentions import Mentions
from ..harness_with_saves import BOTH, DURABLE, LOCAL, SavingHarness


def with_step(step: int) -> SavingHarness:
    return SavingHarness((2, 2), msgspec.structs.replace(BOTH, ckpt_step=step))


def test_a_newer_local_checkpoint_beats_an_older_durable_one() -> None:
    core = SavingHarness().open()
    core.published(100)
    save = core.written(150, LOCAL)
    core.written(175, LOCAL, ranks=(0, 1, 2))
    core.restart()
    assert core.resumed == (150, "local")
    assert "resumes from step 150 (local tier)" in core.logged("recovered")[-1]
    resume = core.resume("n1")
    assert resume is not None
    assert not resume.durable
    assert resume.world_size == 4
    assert resume.digest == checkpoint_digest(f"{save}{rank}".encode() for rank in range(4))


def test_a_newer_durable_checkpoint_beats_an_older_local_one() -> None:
    core = SavingHarness().open()
    core.written(50, LOCAL)
    core.published(100)
    core.restart()
    assert core.resumed == (100, "durable")


def test_the_local_tier_is_preferred_with_the_durable_tier_as_fallback() -> None:
    core = SavingHarness().open()
    core.written(100, LOCAL)
    core.published(100)
    core.restart()
    resume = core.resume("n0")
    assert resume is not None
    assert (resume.local, resume.durable) == (True, True)


def test_each_node_receives_the_locations_of_its_missing_shards() -> None:
    core = SavingHarness().open()
    core.written(100, LOCAL)
    core.restart()
    reported = {agent: core.resume(agent) for agent in core.nodes}
    assert [reported["n0"] and reported["n0"].places, reported["n1"] and reported["n1"].places] == [
        (ShardPlace(2, "host1", "tcp://n1"), ShardPlace(3, "host1", "tcp://n1")),
        (ShardPlace(0, "host0", "tcp://n0"), ShardPlace(1, "host0", "tcp://n0")),
    ]


def test_a_node_receives_the_replica_locations_of_its_own_shards() -> None:
    """The node's own file may turn out to be bad. Its own location is sent too."""
    core = SavingHarness(settings=msgspec.structs.replace(BOTH, replication=1)).open()
    save = core.written(100, LOCAL)
    core.report_saves("n1", core.save_report(save, SaveEvent.WRITTEN, LOCAL, 0, "host1"))
    core.restart()
    resume = core.resume("n0")
    assert resume is not None
    places = {(place.rank, place.node) for place in resume.places}
    assert places == {(0, "host0"), (0, "host1"), (2, "host1"), (3, "host1")}, "1 is on its own node alone"


def test_shards_of_a_lost_node_are_read_from_replicas() -> None:
    core = SavingHarness((2, 2, 2), msgspec.structs.replace(BOTH, replication=1)).open()
    save = core.written(100, LOCAL)
    core.published(50)
    for rank in (4, 5):
        core.report_saves("n0", core.save_report(save, SaveEvent.WRITTEN, LOCAL, rank, "host0"))
    core.silent("n2")
    core.settle()
    assert core.resumed == (100, "local")
    resume = core.resume("n1")
    assert resume is not None
    assert {place.rank: place.node for place in resume.places} == {0: "host0", 1: "host0", 4: "host0", 5: "host0"}


def test_without_replicas_a_lost_node_makes_the_local_tier_unusable() -> None:
    core = SavingHarness((2, 2, 2)).open()
    core.published(50)
    core.written(100, LOCAL)
    core.silent("n2")
    core.settle()
    assert core.resumed == (50, "durable")


def test_a_restarted_agent_has_only_the_shards_in_its_inventory() -> None:
    core = SavingHarness().open()
    core.written(100, LOCAL)
    core.link_lost("n1")
    core.do(Attached(core.hello("n1", process=ProcessId("boot2", 99, 9))))
    core.report_inventory("n1")
    core.reach_barrier(*core.states)
    code, reason = core.ending
    assert code == 95
    assert "step 100 lacks the shards of ranks 2-3" in reason


def test_a_job_resumes_from_the_previous_job() -> None:
    core = SavingHarness()
    save = SaveId(70, 1, 2)
    core.inventory = {
        "n0": [core.found(50), core.save_report(save, SaveEvent.WRITTEN, LOCAL, 0, "host0", world_size=2)],
        "n1": [core.found(50), core.save_report(save, SaveEvent.WRITTEN, LOCAL, 1, "host1", world_size=2)],
    }
    core.open()
    assert core.resumed == (70, "local")
    resume = core.resume()
    assert resume is not None
    assert resume.digest == b"", "the checkpoint is from an earlier job"
    assert core.logged("running")[0].endswith("; resumes from step 70 (local tier)")


def test_a_bad_shard_falls_back_to_its_replica_then_the_other_tier_then_an_older_step() -> None:
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(BOTH, replication=1)).open()
    core.published(50)
    core.published(100)
    save = core.written(100, LOCAL)
    core.report_saves("n1", core.save_report(save, SaveEvent.WRITTEN, LOCAL, 0, "host1"))
    core.bad(save, LOCAL, 0, "host0")
    core.restart()
    resume = core.resume("n0")
    assert resume is not None
    assert ShardPlace(0, "host1", "tcp://n1") in resume.places
    core.bad(save, LOCAL, 0, "host1")
    core.restart("n2/0")
    assert core.resumed == (100, "durable")
    core.bad(save, DURABLE, 2)
    core.restart("n0/0")
    assert core.resumed == (50, "durable")
    assert len(core.logged("bad_save")) == 3


def test_in_a_large_job_a_node_receives_only_the_locations_for_its_own_ranks() -> None:
    slots = PLACES_LIMIT // 2 + 1
    settings = msgspec.structs.replace(BOTH, replication=1)
    core = SavingHarness((slots, slots, slots, slots), settings).open()
    core.written(100, LOCAL)
    save = core.written(100, DURABLE)
    core.restart("n1/0")
    resume = core.resume("n1")
    assert resume is not None
    assert (resume.local, resume.partial, len(resume.places)) == (True, False, 4 * slots), (
        "not committed, so all locations are sent"
    )
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    core.restart("n1/1")
    resume = core.resume("n1")
    assert resume is not None
    assert (resume.local, resume.durable, resume.partial, resume.places) == (True, True, True, ())
    # A lost node returns empty, and receives the locations of the replicas of its shards.
    first = slots
    core.report_saves(
        "n2", *(core.save_report(save, SaveEvent.WRITTEN, LOCAL, rank, "host2") for rank in range(first, 2 * slots))
    )
    core.link_lost("n1")
    core.do(Attached(core.hello("n1", process=ProcessId("boot2", 99, 9))))
    core.report_inventory("n1")
    core.reach_barrier(*core.states)
    core.enter(*core.assigned)
    resume = core.resume("n1")
    assert resume is not None
    assert resume.partial
    placed = [rank for rank, slot in enumerate(core.assigned) if slot.startswith("n1/")]
    assert [place.rank for place in resume.places] == [rank for rank in placed if first <= rank < 2 * slots]
    assert {place.node for place in resume.places} == {"host2"}
    assert set(resume.prefetch.ranks) <= set(placed)
    assert len(msgspec.msgpack.encode(msgspec.structs.replace(resume, prefetch=None))) < 200


@pytest.mark.parametrize("copies", [1, 2])
def test_ten_thousand_shard_locations_fit_into_one_packet(copies: int) -> None:
    """The checkpoint is only on the local tier, so any rank may need any shard."""
    places = [
        ShardPlace(
            rank, f"gpu-node-{(rank // 8 + copy) % 1280:05}", f"tcp://10.200.{rank // 2048}.{rank // 8 % 256}:50123"
        )
        for rank in range(10_240)
        for copy in range(copies)
    ]
    resume = Resume(SaveId(1, 2, 3), 10_240, b"x" * 16, local=True, holders=holders_of(places))
    first: dict[int, str] = {}
    for place in resume.places:
        first.setdefault(place.rank, place.node)
    assert first == {place.rank: place.node for place in reversed(places)}
    assert sorted(resume.places, key=repr) == sorted(places, key=repr)
    if copies == 1:
        enter = Enter(7, 3, 10_240, 3, 8, "10.0.0.1", 29500, "job", 1, resume)
        assert len(encode_rank(enter)) <= RANK_MESSAGE_LIMIT


# ---- ckpt_step ------------------------------------------------------------------------------------------------


def test_ckpt_step_beats_newer_checkpoints() -> None:
    core = with_step(50)
    core.inventory["n0"] = [core.found(50), core.found(100)]
    core.open()
    assert core.resumed == (50, "durable")
    core.restart()
    assert core.resumed == (50, "durable"), "step 100 is on an abandoned branch"
    core.published(60)
    core.restart()
    assert core.resumed == (60, "durable")


def test_the_next_job_continues_the_branch_started_with_ckpt_step() -> None:
    """The abandoned branch ranks last, and is logged."""
    core = SavingHarness()
    core.inventory["n0"] = [
        core.found(20),
        core.found(50),
        core.found(60),
        core.found(30, attempt_id=2),
        core.found(40, attempt_id=2),
    ]
    core.open()
    assert core.resumed == (40, "durable")
    (said,) = core.logged("older_branch")
    assert said == Mentions("from step 40", "not step 60", "more recent job")
    assert "ckpt_step=60 resumes from the older job's" in said
    for step in (40, 30, 20, 60):
        resume = core.resume()
        assert resume is not None
        assert resume.step == step
        core.bad(resume.save, DURABLE)
        core.restart()


def test_resuming_from_an_earlier_job_abandons_no_checkpoint() -> None:
    core = SavingHarness()
    core.inventory["n0"] = [core.found(20), core.found(40), core.found(60, attempt_id=2)]
    core.open()
    assert core.resumed == (60, "durable")
    assert core.logged("older_branch") == []


def test_a_job_whose_clock_was_set_back_still_counts_as_newer() -> None:
    """Otherwise the next job would treat its checkpoints as abandoned, and go back to where it started."""
    former = SavingHarness()
    former.inventory["n0"] = [former.found(20, attempt_id=2_000), former.found(40, attempt_id=2_000)]
    former.open()
    core = SavingHarness()
    core.inventory["n0"] = [*former.inventory["n0"], core.found(60, attempt_id=former.state.attempt_id)]
    core.open()
    assert core.resumed == (60, "durable")
    assert core.order("n0").attempt_id == core.state.attempt_id > former.state.attempt_id > 2_000


def test_a_missing_ckpt_step_ends_the_job_and_lists_the_available_steps() -> None:
    core = with_step(70)
    core.inventory["n0"] = [core.found(50), core.found(100)]
    core.arrive()
    assert core.ending == (
        ExitCode.FAILED,
        "no complete checkpoint of step 70 (ckpt_step); complete: steps 50, 100",
    )


@pytest.mark.parametrize("tier", [LOCAL, DURABLE])
def test_the_job_ends_if_all_remaining_checkpoints_are_bad(tier: object) -> None:
    core = SavingHarness().open()
    save = core.written(100, LOCAL) if tier is LOCAL else core.published(100)
    core.bad(save, LOCAL if tier is LOCAL else DURABLE)
    core.again()
    code, reason = core.ending
    assert code == ExitCode.CHECKPOINTS_SPENT
    assert "failed: step 100; none was deleted" in reason


def test_the_job_does_not_start_from_scratch_if_all_checkpoints_are_bad() -> None:
    core = SavingHarness()
    core.inventory["n0"] = [core.found(100, event=SaveEvent.BAD, why="marked by the last job")]
    core.arrive()
    code, reason = core.ending
    assert code == ExitCode.CHECKPOINTS_SPENT
    assert "failed: step 100; none was deleted" in reason


@pytest.mark.parametrize("there", ["all", "some"])
def test_a_damaged_local_checkpoint_counts_as_once_complete_if_all_shards_exist(there: str) -> None:
    core = SavingHarness()
    save = SaveId(70, 1, 2)
    bad, good = SaveEvent.BAD, SaveEvent.WRITTEN
    core.inventory["n0"] = [core.save_report(save, bad, LOCAL, 0, "host0", world_size=2, why="short")]
    if there == "all":
        core.inventory["n1"] = [core.save_report(save, good, LOCAL, 1, "host1", world_size=2)]
    core.arrive()
    assert core.state.code == (ExitCode.CHECKPOINTS_SPENT if there == "all" else 0)


# ---- several functions ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("tier", [LOCAL, DURABLE])
def test_a_later_function_resumes_only_from_its_own_checkpoints(tier: object) -> None:
    core = SavingHarness().open()

    def save(step: int) -> None:
        if tier is LOCAL:
            core.written(step, LOCAL)
        else:
            core.published(step)

    save(500)
    save(1000)
    core.next_function()
    assert core.resumed is None
    core.restart()
    assert core.resumed is None
    assert "perdure has no complete checkpoint of this function" in core.logged("recovered")[-1]
    save(500)
    core.restart()
    assert core.resumed == (500, "local" if tier is LOCAL else "durable")


@pytest.mark.parametrize(
    ("saved", "second"),
    [((), 50), ((1000,), 50), ((1000, 1100), None)],
    ids=["nothing left to do", "the last step saved again", "trained on"],
)
def test_each_function_of_a_resubmitted_job_resumes_from_its_own_checkpoint(
    saved: tuple[int, ...], second: int | None
) -> None:
    """The exception is a checkpoint that depends on a result that the preceding function has since retrained."""
    core = SavingHarness()
    core.inventory["n0"] = [core.found(1000), core.found(1300, function=1), core.found(50, attempt_id=2, function=1)]
    core.open()
    assert core.resumed == (1000, "durable")
    for step in saved:
        core.published(step)
    core.next_function()
    assert core.resumed == (None if second is None else (second, "durable"))


def test_a_round_planned_right_after_failover_uses_checkpoints_written_during_the_outage() -> None:
    """The last agent to reconnect reports a failure, so the next round is planned in the same event."""
    core = SavingHarness().open()
    core.published(100)
    core.do(Opened("job", 1, 2, 2, BOTH))
    save, of_agent = core.save(150), {"n0": (0, 1), "n1": (2, 3)}
    core.states["n1/0"] = msgspec.structs.replace(
        core.states["n1/0"],
        phase=SlotPhase.AT_BARRIER,
        fault=Fault(Slot("n1/0"), 1, 0, FaultKind.EXCEPTION, "no", step=160),
    )
    for slot in ("n0/0", "n0/1", "n1/1"):
        core.states[slot] = msgspec.structs.replace(core.states[slot], phase=SlotPhase.AT_BARRIER)
    for agent, ranks in of_agent.items():
        shards = (core.save_report(save, SaveEvent.WRITTEN, LOCAL, rank, core.nodes[agent]) for rank in ranks)
        core.do(Attached(core.hello(agent, saves=tuple(shards))))
    assert core.index == 1
    assert core.resumed == (150, "local")


@pytest.mark.parametrize("is_scanned", [False, True])
def test_shards_that_a_scan_finds_in_a_bucket_do_not_count_as_written_by_the_job(is_scanned):
    core = SavingHarness((2, 2), msgspec.structs.replace(BOTH, save="s3://bucket/run")).open()
    save = core.written(100, DURABLE, ranks=(0, 1, 2) if is_scanned else None)
    core.inventory["n0"] = [core.save_report(save, SaveEvent.WRITTEN, DURABLE, 3)]
    core.report_inventory("n0")
    core.report_saves("n0", core.save_report(save, SaveEvent.COMMITTED, DURABLE))
    core.restart()
    assert (core.resume("n0").save, core.resume("n0").digest == b"") == (save, is_scanned)
