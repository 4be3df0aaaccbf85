"""Which ranks count as replicas, and which rank is suspected when replicas differ."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
import pytest

from perdure.controller.core.replicas.comparison import ReplicaComparison
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol.checkpoints import SaveEvent, Tier
from perdure.protocol.names import AgentName
from perdure.protocol.reports.checked_step import CheckedStep, Rejection
from perdure.protocol.reports.model_hash import HashedParameters, ModelHash
from perdure.protocol.settings import Settings

from ....mentions import Mentions
from ..harness import RANK, CoreHarness
from ..harness_with_saves import BOTH, SavingHarness

SAVING = msgspec.structs.replace(RANK, save="/save")
LAYERS = ("embedding", "layer", "head")


class HashedRanks:
    """Simulated ranks, one per agent. A `model` string has one letter per rank; equal letters are replicas."""

    def __init__(self, core: CoreHarness) -> None:
        self.core = core
        self.comparison = ReplicaComparison()

    def begin(self, model: str, first: int = 1) -> HashedRanks:
        """Report the hashes of the first two steps of a round."""
        self.report(first, model)
        self.report(first + 1, model)
        return self

    def report(self, step: int, model: str, wrong: Mapping[int, int] | None = None, *, frozen: str = "") -> None:
        """Report every rank's hash. `wrong` maps ranks to a corrupted layer; letters in `frozen` never change."""
        wrong = wrong or {}
        values = [(letter, 0 if letter in frozen else step, wrong.get(rank)) for rank, letter in enumerate(model)]
        for rank, value in enumerate(values):
            self._deliver(rank, ModelHash(self.core.index, step, hash(value), self.core.assigned[rank]))
        questions, self.comparison.questions = self.comparison.questions, []
        for _, question in questions:
            rank = self.core.assigned.index(question.slot)
            layers = tuple(-1 if wrong.get(rank) == layer else layer for layer in range(len(LAYERS)))
            device = f"gpu of {question.slot}"
            self._deliver(rank, HashedParameters(question.round, question.step, device, LAYERS, layers, question.slot))

    def _deliver(self, rank: int, message: ModelHash | HashedParameters) -> None:
        event = self.comparison.receive(self.core.state, AgentName(self.core.assigned[rank].split("/")[0]), message)
        if event is not None:
            self.core.do(event)

    @property
    def logged(self) -> list[str]:
        return self.core.logged("replicas")


def ranks(count: int, settings: Settings = RANK) -> HashedRanks:
    return HashedRanks(CoreHarness((1,) * count, settings).form())


def diagnoses(job: HashedRanks) -> list[str]:
    return [case.diagnosis.value for case in job.core.state.diagnoses.cases.values()]


@pytest.mark.parametrize("model", ["aaa", "aaabbb", "abcaabc"])
def test_rank_that_differs_from_the_majority_is_reported(model: str) -> None:
    job = ranks(len(model)).begin(model)
    job.report(11, model)
    job.report(21, model, {0: 1})
    assert job.core.phase is JobPhase.ABORTING
    assert len(job.logged) == 1
    assert job.logged[0].startswith("rank 0 (n0/0) has parameters that differ from rank")
    assert job.logged[0] == Mentions("step 21", "layer", "gpu of n0/0", "rolling back")
    job.core.settle()
    assert (job.core.phase, job.core.index, diagnoses(job)) == (JobPhase.RUNNING, 1, ["transient"])


@pytest.mark.parametrize("models", [("abcd",) * 3, ("aaaa", "abcd", "abcd"), ("aabb", "abcd", "dcba")])
def test_independently_training_ranks_are_not_replicas(models: Sequence[str]) -> None:
    """The ranks hold different shards or do not share gradients. Their initial parameters may be equal."""
    job = ranks(4)
    for step, model in zip((1, 2, 11), models, strict=True):
        job.report(step, model)
    job.report(21, models[-1], {0: 1})
    assert (job.core.phase, job.logged) == (JobPhase.RUNNING, [])


def test_ranks_with_unchanged_parameters_are_not_replicas() -> None:
    """Parameters stay unchanged on ranks with no shard or only frozen layers, and on all ranks early in warm-up."""
    job = ranks(4)
    job.report(1, "aabb", frozen="ab")
    job.report(2, "aabb", frozen="ab")
    assert not job.core.state.round.validation.replicas
    job.report(11, "aabb", frozen="b")
    assert job.core.state.round.validation.replicas == (0, 0, 2, 3)


def test_device_with_repeated_corruption_is_excluded() -> None:
    job = ranks(4, msgspec.structs.replace(RANK, active_world_size=3))
    job.begin("aaa").report(11, "aaa", {1: 0})
    job.core.settle()
    assert job.core.assigned == ["n0/0", "n1/0", "n2/0"]
    job.begin("aaa").report(21, "aaa", {1: 2})
    job.core.settle()
    assert diagnoses(job) == ["transient", "persistent"]
    assert job.core.assigned == ["n0/0", "n3/0", "n2/0"]


@pytest.mark.parametrize(("size", "active", "rounds"), [(4, 4, 1), (4, 3, 2), (6, 3, 2)])
def test_rank_that_diverges_by_design_is_not_excluded(size: int, active: int, rounds: int) -> None:
    """For example, only rank 0 trains one layer from some step on. Hot spares are tried first, if there are any."""
    job = ranks(size, msgspec.structs.replace(RANK, active_world_size=active, min_world_size=active))
    for _ in range(rounds + 1):
        job.begin("a" * active).report(11, "a" * active, {0: 1})
        job.core.settle()
    assert (job.core.phase, job.core.index, diagnoses(job)) == (JobPhase.RUNNING, rounds, ["correct"])
    assert not any(record.is_excluded for record in job.core.state.roster.slots())


def test_mismatch_of_two_replicas_is_ambiguous_and_accepted_if_it_repeats() -> None:
    job = ranks(2)
    job.begin("aa").report(11, "aa", {0: 1})
    assert "no value has a majority" in job.logged[0]
    (finding,) = job.core.state.round.faults.reports.values()
    assert "no value has a majority" in finding.fault.message
    job.core.settle()
    job.begin("aa").report(11, "aa", {0: 1})
    assert (job.core.phase, job.core.index) == (JobPhase.RUNNING, 1)
    assert "the program causes the difference" in job.logged[1]
    job.report(21, "aa", {0: 1})
    assert len(job.logged) == 2


def test_checkpoint_newer_than_the_last_agreement_is_not_resumed() -> None:
    core = SavingHarness((1, 1, 1), SAVING).open()
    job = HashedRanks(core).begin("aaa")
    core.published(4)
    job.report(6, "aaa")
    core.published(5)  # contains the state at the start of step 6
    core.published(8)
    job.report(11, "aaa", {2: 0})
    core.settle()
    assert core.resumed == (5, "durable")
    assert core.pruned("n0", Tier.DURABLE) == [8]


def test_newest_checkpoint_before_the_last_agreement_is_kept() -> None:
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(SAVING, most_recent_k=1)).open()
    job = HashedRanks(core).begin("aaa")
    core.published(4)
    job.report(6, "aaa")
    core.published(7)
    core.published(8)
    assert core.pruned("n0", Tier.DURABLE) == [7]
    job.report(11, "aaa")
    core.published(12)
    assert core.pruned("n0", Tier.DURABLE) == [7, 4]


@pytest.mark.parametrize(("save", "pruned"), [(None, [7]), ("/saves", [4, 7])])
def test_local_tier_keeps_the_agreed_checkpoint_only_without_a_durable_tier(
    save: str | None, pruned: list[int]
) -> None:
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(BOTH, save=save)).open()
    job = HashedRanks(core).begin("aaa")
    core.written(4, Tier.LOCAL)
    job.report(6, "aaa")
    for step in (7, 8, 9):
        core.written(step, Tier.LOCAL)
    assert core.pruned("n0", Tier.LOCAL) == pruned


CHECKED = msgspec.structs.replace(SAVING, replica_check_interval=5)


def test_checkpoint_is_certified_when_replicas_agree_more_than_an_interval_later() -> None:
    core = SavingHarness((1, 1, 1), CHECKED).open()
    job = HashedRanks(core).begin("aaa")
    core.published(5)
    core.published(8)
    job.report(11, "aaa")
    assert [order.save.step for order in core.orders("n0").certify] == [5]
    core.report_saves("n0", core.save_report(core.save(5), SaveEvent.CERTIFIED, Tier.DURABLE))
    assert core.orders("n0").certify == ()
    core.published(12)
    job.report(16, "aaa", {2: 0})
    core.settle()
    assert core.resumed == (5, "durable"), "though replicas agreed after step 8"
    assert core.pruned("n0", Tier.DURABLE) == [8, 12]


@pytest.mark.parametrize(("steps", "saved", "resumed"), [((), 0, 3), ((21,), 0, 12), ((), 900, 900)])
def test_fault_soon_after_a_device_failure_resumes_from_a_certified_checkpoint(
    steps: tuple[int, ...], saved: int, resumed: int
) -> None:
    """A much later fault does not roll back, because parameters may no longer be compared by then."""
    core = SavingHarness((1, 1, 1), msgspec.structs.replace(CHECKED, active_world_size=2)).open()
    job = HashedRanks(core).begin("aa")
    core.published(3)
    job.report(11, "aa")
    core.published(12)
    core.report("n1/0", checked=CheckedStep(0, 14, "gpu 1", (Rejection("loss", "nan", "nan", "nan"),)))
    core.fault("n1/0", error="ResultRejected", step=14)
    core.settle()
    assert core.resumed == (12, "durable"), "there is no diagnosis yet"
    job.begin("aa", 13)
    core.report("n2/0", checked=CheckedStep(1, 14, "gpu 2"))
    assert "persistent" in diagnoses(job)
    for step in steps:
        job.report(step, "aa")
    if saved:
        core.published(saved)
    core.restart("n2/0")
    assert core.resumed == (resumed, "durable")


@pytest.mark.parametrize(("restored", "warnings"), [("aab", 1), ("aaa", 0)])
def test_checkpoint_with_diverged_replicas_is_logged(restored: str, warnings: int) -> None:
    """A bit flipped in one replica, and the round ended before the next comparison."""
    core = SavingHarness((1, 1, 1), SAVING).open()
    job = HashedRanks(core).begin("aaa")
    core.published(8)
    core.restart("n1/0")
    job.begin(restored, 9).report(11, restored)
    assert (core.phase, len(job.logged)) == (JobPhase.RUNNING, warnings)
    assert not warnings or job.logged[0] == Mentions("rank 2", "ranks 0-1", "checkpoint of step 8")


def test_job_without_an_earlier_checkpoint_starts_from_scratch() -> None:
    core = SavingHarness((1, 1, 1), SAVING).open()
    job = HashedRanks(core).begin("aaa")
    core.published(8)
    job.report(11, "aaa", {2: 0})
    core.settle()
    assert (core.phase, core.index, core.resumed) == (JobPhase.RUNNING, 1, None)


def test_comparison_continues_after_a_controller_restart() -> None:
    job = ranks(3).begin("aaa")
    job.comparison = ReplicaComparison()
    job.report(11, "aaa", {1: 1})
    assert diagnoses(job) == ["transient"]


def test_rank_that_does_not_answer_is_reported_at_the_next_comparison() -> None:
    job = ranks(3).begin("aaa")
    for step in (11, 21):
        for rank in range(3):
            job._deliver(rank, ModelHash(0, step, rank // 2, job.core.assigned[rank]))
    assert "rank 2 (n2/0) has parameters that differ from ranks 0-1 at step 11, because of n2/0" in job.logged[0]
