"""The eight rules hold in simulated trainings, and the simulation notices when the code that keeps one is removed."""

import os
import secrets
from itertools import combinations

import pytest

from perdure.controller.core.job import RULES
from perdure.controller.core.phases import copying, operator_rollback, planning, tentative_restart
from perdure.controller.core.policies.moves import plans
from perdure.controller.core.policies.retries import escalation, giving_up
from perdure.controller.core.saves.after_fault import rescue, write_policy, writes
from perdure.controller.core.saves.resume import rollback
from perdure.controller.core.saves.risk import risk
from perdure.controller.core.saves.tiers import copy_choice, spills
from perdure.controller.core.saves.tracking import lower_steps, outcomes, repeated_save
from perdure.controller.core.saves.trust import quarantine, trust
from perdure.controller.core.state.budget import Budget
from perdure.controller.core.state.phase import JobPhase
from perdure.protocol import training
from perdure.protocol.checkpoints import Tier

from .moves import FAULTS_DURING_MOVES
from .scenario import (
    DYING_WRITER_SEEDS,
    MOVE_SEEDS,
    OPERATED_SEEDS,
    PAIRS,
    SEARCHING_SEEDS,
    SHARDED_SEEDS,
    SLOW_SEEDS,
    SPENT_SEEDS,
    Scenario,
)
from .sharded import SECOND_FAULTS
from .verdicts import Rule, Violation

pytestmark = pytest.mark.slow

FIRST = int(os.environ.get("PERDURE_SIMULATION_SEED", "0"))
SEARCHED_SEEDS = 300


def test_rules_hold_in_every_pair_of_situations() -> None:
    """Every pair is favored once. A pair that has not occurred by then gets up to ten more of its seeds."""
    wanted = {*map(frozenset, PAIRS)}
    seen: set[str] = set()
    for seed in range(FIRST, FIRST + 11 * len(PAIRS)):
        if seed < FIRST + len(PAIRS) or frozenset(PAIRS[seed % len(PAIRS)]) in wanted:
            for attempt in Scenario(seed).run().attempts:
                wanted -= {*map(frozenset, combinations(attempt.covered, 2))}
                seen |= attempt.covered
    assert not wanted
    assert seen >= {"quarantine", "call-off", "eviction", "repeated last save"}


def test_rules_hold_if_each_round_saves_trial_steps_before_it_restores() -> None:
    attempts = [attempt for seed in SEARCHING_SEEDS[:12] for attempt in Scenario(seed).run().attempts]
    assert any("search" in attempt.covered for attempt in attempts)


def test_rules_hold_with_commands_read_only_tiers_and_replaced_nodes() -> None:
    wanted = {"successful rollback", "failed rollback", "successful checkpoint", "successful set", "replaced node"}
    wanted |= {"required rescue", "further attempt at a rescue", "rescue that starts over", "death in a hand-over"}
    for seed in OPERATED_SEEDS[:SEARCHED_SEEDS]:
        if seed in OPERATED_SEEDS[:30] or wanted:
            for attempt in Scenario(seed).run().attempts:
                wanted -= attempt.covered
    assert not wanted


def test_rules_hold_if_each_round_gets_new_processes() -> None:
    wanted = {"required rescue", "restore from memory", "planned round", "successful rollback", "quarantine"}
    for seed in SPENT_SEEDS[:SEARCHED_SEEDS]:
        if seed in SPENT_SEEDS[:30] or wanted:
            for attempt in Scenario(seed).run().attempts:
                wanted -= attempt.covered
    assert not wanted


def test_rules_hold_with_sharded_state_and_faults_during_the_writes_of_standbys() -> None:
    wanted = {"failed GPU", "required standby", "required standby at the end"}
    wanted |= {f"{name} during a standby's write" for name in SECOND_FAULTS}
    for seed in SHARDED_SEEDS[:SEARCHED_SEEDS]:
        if seed in SHARDED_SEEDS[:30] or wanted:
            for attempt in Scenario(seed).run().attempts:
                wanted -= attempt.covered
    assert not wanted


def test_rules_hold_with_preventive_moves_and_faults_during_them() -> None:
    wanted = {"moved", "not_moved", *(f"{name} during a move" for name in FAULTS_DURING_MOVES)}
    for seed in MOVE_SEEDS[:SEARCHED_SEEDS]:
        if seed in MOVE_SEEDS[:15] or wanted:
            for attempt in Scenario(seed).run().attempts:
                wanted -= attempt.covered
    assert not wanted


def test_rules_hold_if_writers_die() -> None:
    wanted = {"dead writer", "second writer", "called-off stop"}
    for number in range(SEARCHED_SEEDS):
        if number < 6 or wanted:
            for kind in (SLOW_SEEDS, OPERATED_SEEDS, SHARDED_SEEDS):
                for attempt in Scenario(DYING_WRITER_SEEDS[kind[number]]).run().attempts:
                    wanted -= attempt.covered
    assert not wanted


REGRESSIONS = {
    242: "a stop after all ranks were killed",
    670: "a stop while the last checkpoint is being written",
    712: "a lost node and a late commit during a fallback",
    963: "a stop after the loss of a node",
    1_000_453: "a stop during a fallback, with most_recent_k=1",
    1_000_804: "an agent is replaced while the last checkpoint is being written",
    1_001_149: "a requeue continues a fallback",
    1_000_845: "a preemption during a fallback, with most_recent_k=1",
    2_000_181: "a stop after a round that no rank has entered",
    6_000_011: "a checkpoint is written and deleted between an offer and its order",
    7_000_292: "a requeue soon after `perdure rollback`, with only the local tier",
    8_000_389: "a second GPU fails without progress, and the standby checkpoint precedes the node's check",
    8_000_337: "a standby checkpoint of a quarantined step is written before the crash's signal is known",
    8_000_135: "a rank is killed after the training, while its writer copies the last checkpoint",
    8_000_345: "a stop between two rounds, with the newest step on the local tier",
    8_222_572: "a death and a stop, before the ranks have reported the cost of their first standby checkpoint",
    6_063_337: "a job gives up the wait for a write that would save one step",
    6_279_845: "a dead rank has staged its shard for a read-only tier",
    6_158_622: "without `save`, a shard of the last step is on a node of an earlier attempt",
    8_067_381: "a round saves the last step again, and fails",
    3_000_101: "an agent is replaced while its writer copies a due step",
    710_332: "a rescue fails before the first checkpoint, and a stop with code 0 follows",
    6_710_323: "the agent is replaced while the last checkpoint is written",
    7_710_310: "a rank dies while it hands over a shard, and a stop leaves less time than the wait for its writer",
    12_000_402: "the newest due step is lost, and an earlier one is only on the local tier",
    12_000_105: "a writer dies in a stop, and the local tier of another node is full",
    13_000_215: "the ranks crash in the step after which they were to stop",
    16_000_109: "a stop follows the loss of the only node, whose steps only its progress reports have shown",
    16_000_123: "a writer dies with one checkpoint, after the next one was skipped",
    16_000_176: "without `save`, a stop loses the node that has its last step",
    18_000_031: "a standby checkpoint fails with its writer, and is deleted before the rank's death is reported",
    18_000_046: "a standby checkpoint fails with its writer, soon after the repair of a failing tier",
    18_000_249: "the deadline of a stop passes while the only agent is away",
    18_500_403: "the writer of a dead rank dies with its standby checkpoint",
    6_457_427: "a deleted local checkpoint has repeated a step below a quarantined one",
    6_464_151: "a node is lost just before a preemption, while its writes continue",
    6_497_833: "a failover while a rescue waits for a deletion",
    6_548_252: "a failed round concludes the only request, whose timer must not stay",
    6_586_520: "a node is lost soon after a resume from a step that `save` has refused",
    6_672_318: "the base of a rollback is quarantined and released",
    8_056_546: "a copy of an earlier release's `save` adopts local checkpoints, which a third training evicts",
    8_098_912: "a stop ends before a replaced agent has sent its inventory",
    8_198_938: "the write that has delayed the standby checkpoints ends before the failed round",
    8_300_062: "a doubtful standby checkpoint has the step of a quarantined local one",
    8_404_340: "a fault during a stop, after only a part of a standby checkpoint was written",
    8_471_238: "a failover during the commit of a stop's checkpoint",
    8_867_359: "a failover during the last commit",
    6_869_860: "new processes cure a crash and save, a node is lost, and the reused processes crash again",
    6_491_542: "a node is lost while new processes try a checkpoint",
    7_491_626: "the reports on all local checkpoints are lost with their agent, during a failover",
    710_017: "a copy fails during a failover",
    2_710_326: "a new launch resumes from a last step that `save` has refused",
    6_710_005: "a failover during the final copy, which needs a dead node",
    6_720_232: "a copy loses its shards, and a later step is due within the pause",
    6_720_350: "a rollback during a quarantine is undone",
    6_720_362: "a rollback to the fallback of a quarantine is undone",
    7_720_076: "the only newer checkpoint is damaged while a read-only `save` delays a deletion",
    8_210_207: "a syntax error shows only in the slot of a broken GPU",
    8_220_245: "a syntax error, and a broken GPU on each node",
    16_100_208: "the report on a stop's last shard is lost with its agent",
    18_100_235: "a node is lost during another training's job",
    730_226: "all replicas are lost, long after the local tier has failed",
    16_300_144: "a fallback from the base of a rollback is refuted",
    8_230_047: "an earlier attempt's fallback has committed a lower step, and `save` fails",
    18_350_156: "an earlier attempt's fallback has committed a lower step, with most_recent_k=1",
    2_720_290: "a stop's first checkpoint begins shortly before the grace time ends",
    6_730_062: "a preemption before any agent has reconnected after a failover",
    6_730_247: "both attempts at a rescue fail after the loss of a node",
    18_100_008: "a dead rank's writer dies during a stop and a failover, while another node's local tier is full",
    18_100_067: "a dead rank's writer dies before another node's full local tier refuses the standby checkpoint",
    18_100_169: "each tier lacks a different shard of a standby checkpoint",
    7_720_247: "a rescue to the local tier while a full `save` retries the same shard",
    6_710_172: "a checkpoint fails while its step is offered, and the tier turns read-only",
    16_300_242: "a writer dies in the save of a stop before the first step",
    18_350_020: "a writer dies between two standby checkpoints",
    2_490_115: "a copy times out while the only agent is away",
    3_490_233: "all replicas are lost, while `save` counts as failing and takes its next checkpoint",
    6_490_160: "without `save`, the only node is replaced after it has stored the step of a stop",
    7_490_225: "a job fails during a fallback, and lifts the quarantine of an earlier job's checkpoint",
    7_500_082: "a restore fails while a node is away and the commit is pending",
    7_500_170: "a rollback's base lacks a replica, and an older local checkpoint has them all",
    16_500_254: "a node returns with an earlier job's step, after a fallback has saved lower ones",
    16_420_036: "the newest checkpoint is damaged, its predecessor awaits its deletion, and an older one is local",
    17_470_138: "a rescue joins a staged checkpoint whose local disk has just turned read-only",
    17_480_002: "a dead rank's node disconnects with its staged shard, just before the rescue is planned",
    18_350_058: "the furthest steps are lost with their node while no controller runs",
    18_420_181: "a writer dies with its standby checkpoints, after a copy has shown that `save` works again",
    18_420_228: "a process is dismissed before it meets a syntax error",
    18_420_263: "a GPU fails during a fallback, and the standby checkpoint has the quarantined step",
    18_430_084: "a rescue takes over a standby checkpoint, whose last writer then dies with its rank",
    18_440_006: "a fallback reaches the quarantined step, and loses its standby checkpoint with the writer",
    18_450_296: "a job that stored no identity has written one checkpoint to `save`, and could not commit it",
    18_460_113: "a writer dies with its standby checkpoints after its round is closed, and `save` is failing",
    490_283: "`save` works again after it has refused a commit",
    491_613: "the only agent is away during the pause after a failed copy",
    2_500_245: "`save` works again shortly before the writers of a stop's checkpoint time out",
    3_490_257: "a fault ends one rank's write of the last step, of which only progress was reported",
    9_000_088: "the final copy finishes during a failover that outlasts the deadline of the stop",
    1_500_000_042: "a job that stored no identity has left only local checkpoints",
    1_690_833_470: "a stop is repeated during a rescue",
    2_683_899_824: "one crash in new processes, and another only in reused ones",
    3_403_233_240: "a lost node returns with a higher step than the stop has saved",
    4_000_000_065: "the only rank is killed while it writes two checkpoints",
    4_195_255_229: "a stop loses its only node, after a failed local checkpoint and before any other",
}
"""Seeds that have found a bug in the core or in the checks."""


@pytest.mark.parametrize("seed", REGRESSIONS)
def test_rules_hold_for_a_seed_that_has_found_a_bug(seed: int) -> None:
    Scenario(seed).run()


@pytest.mark.release
def test_rules_hold_with_new_seeds() -> None:
    first = secrets.randbelow(1 << 32)
    for seed in range(first, first + 4 * len(PAIRS)):
        Scenario(seed).run()
    for _ in range(200):
        Scenario(secrets.choice(OPERATED_SEEDS)).run()
        Scenario(secrets.choice(SHARDED_SEEDS)).run()
        Scenario(secrets.choice(DYING_WRITER_SEEDS)).run()


def test_same_seed_gives_the_same_trace() -> None:
    one, other = ([attempt.script() for attempt in Scenario(3, tracing=True).run().attempts] for _ in range(2))
    assert one == other


def returns(value):
    return lambda *args, **kwargs: value


def rule_of(function):
    """Return the entry of the core's table that calls `function`."""
    return next(rule for rule in RULES[JobPhase.RUNNING] if rule.act is function)


def skip_verification(job, pending, base):
    pending.verified = base.save
    return True


def reported_ranks(job, key, written_ranks=writes.written_ranks):
    """Count the local shards of a node that has been replaced."""
    save, tier = key
    record = job.saves.records.get(save)
    if (
        tier is Tier.LOCAL
        and record
        and not record.local.dropped
        and record.local.held.keys() <= job.daemons.reachable()
    ):
        return set(record.local.digests)
    return written_ranks(job, key)


def best_tier_only(*args, preferred_tiers=rescue._preferred_tiers, **kwargs):
    return preferred_tiers(*args, **kwargs)[:1]


def distrust_failed_devices(job):
    if trust.ranks_with_failed_device(job.round):
        return "a device has failed"
    return None


ENDLESS_FALLBACKS = [
    (quarantine, "refuted_at", returns(None)),
    (Budget, "skip_backoff", lambda self: setattr(self, "restarts", 0)),
]

FAULTS = {
    "another training's weights are resumed": (
        Rule.OWN_TRAINING, "resumes from Checkpoint", 0,
        [(training.TrainingRecord, "owns", returns(value=True))],
    ),
    "another training's only copy is evicted": (
        Rule.OWN_TRAINING, "only copy", 3,
        [(training, "may_evict", returns(value=True))],
    ),
    "a checkpoint that no rank has opened is quarantined": (
        Rule.EVIDENCE, "no round has failed after restoring", 5,
        [(quarantine, "follows_restore", lambda round, cause: round.resumes_from is not None)],
    ),
    "a short outage quarantines a checkpoint": (
        Rule.EVIDENCE, "is blamed for", 9,
        [(escalation, "_has_outlasted", returns(value=True)), (Budget, "backoff_s", returns(0.0))],
    ),
    "new processes are not tried": (
        Rule.EVIDENCE, "before new processes", 19,
        [(escalation, "_may_need_new_processes", returns(value=False))],
    ),
    "a bad sample gives code 95": (
        Rule.EVIDENCE, "exit code 95", 21,
        [(quarantine, "count_fallbacks", returns(1)), (quarantine, "lift", returns(value=False))],
    ),
    "a refuted quarantine stays": (
        Rule.EVIDENCE, "is reported instead of", 19,
        [(quarantine, "lift", returns(value=False))],
    ),
    "each quarantine resets the restart count": (
        Rule.ENDS, "restarts without progress", 97,
        ENDLESS_FALLBACKS,
    ),
    "a reload proceeds after its save has failed": (
        Rule.PLANNED, "back from step", 43,
        [(plans, "make_tentative", returns(None))],
    ),
    "a reload starts code that does not compile": (
        Rule.PLANNED, "a healthy job ends", 14,
        [(tentative_restart, "_objection", returns(""))],
    ),
    "a bug is requeued": (
        Rule.PLANNED, "a bug is requeued", 11,
        [(giving_up, "_is_script_error", returns(value=False))],
    ),
    "a syntax error is requeued": (
        Rule.PLANNED, "a syntax error is requeued", 51,
        [(planning, "_failed_start_of_script", returns(None))],
    ),
    "each requeue rolls back again": (
        Rule.ROLLBACK, "instead of", 19,
        [(rollback, "is_rollback_done", returns(value=False))],
    ),
    "trial steps count as checkpoints": (
        Rule.ROLLBACK, "a lower step is committed", SEARCHING_SEEDS[0],
        [(lower_steps, "is_below_resume", returns(value=False))],
    ),
    "a job whose saves fail completes": (
        Rule.STORED, "is not stored", 3,
        [(outcomes, "unstored", returns(""))],
    ),
    "the last save stays local": (
        Rule.STORED, "(completed), and step", 1,
        [(rule_of(repeated_save.decide), "act", lambda job: repeated_save._answer(job, again=False))],
    ),
    "a rollback does not verify its checkpoint": (
        Rule.VERIFIED, "which is damaged", 6_000_001,
        [(operator_rollback, "_have_verified", skip_verification)],
    ),
    "a rescue keeps to a read-only tier": (
        Rule.VERIFIED, "a replica had the state", 6_000_001,
        [(rescue, "_preferred_tiers", best_tier_only), (spills, "note_failed", returns(None))],
    ),
    "a replaced node is taken to have its shards": (
        Rule.VERIFIED, "the stated risk for a lost node", 6_000_042,
        [(writes, "written_ranks", reported_ranks)],
    ),
    "a failed save prevents the rescue of its step": (
        Rule.VERIFIED, "a replica had the state", 6_000_001,
        [(write_policy, "_forget_failures", returns(None))],
    ),
    "a failed GPU discards the standby checkpoint": (
        Rule.VERIFIED, "host memory had", SHARDED_SEEDS[0],
        [(trust, "objection_to_standbys", distrust_failed_devices)],
    ),
    "a due step stays on the local tier while the job trains": (
        Rule.NO_IDLE_GAP, "nothing has copied", 3_000_101,
        [(copying, "_due_checkpoint", returns(None))],
    ),
    "the stated risk ignores which checkpoints exist": (
        Rule.RISK, "but the status says", 0,
        [(risk, "_with_lag", lambda job, steps, loss, pinged_step: steps)],
    ),
    "the replicas leave before a dead rank's disk has accepted its shard": (
        Rule.VERIFIED, "a replica had the state", 6_279_845,
        [(writes, "_may_be_refused", returns(value=False))],
    ),
    "a job ends with its newest step on the local tier": (
        Rule.NOTHING_BEHIND, "only on the local tier", 0,
        [(copy_choice, "choose", returns(None))],
    ),
}  # fmt: skip
"""For each fault: its rule, a part of the violation's text, the first seed to try, and the patches that cause it.

The first seed only saves time. If a change of the core makes it miss the fault, the search continues.
"""


def find_violation(rule: Rule, text: str, first: int) -> int | None:
    for seed in range(first, first + SEARCHED_SEEDS):
        try:
            Scenario(seed).run()
        except Violation as violation:
            if violation.rule is rule and text in str(violation):
                return seed
    return None


@pytest.mark.parametrize("fault", FAULTS)
def test_simulation_finds_a_fault_whose_fix_is_removed(fault: str) -> None:
    rule, text, first, patches = FAULTS[fault]
    with pytest.MonkeyPatch.context() as monkeypatch:
        for patch in patches:
            monkeypatch.setattr(*patch)
        seed = find_violation(rule, text, first)
    assert seed is not None
    Scenario(seed).run()
