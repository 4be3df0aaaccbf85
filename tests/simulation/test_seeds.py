"""Many whole jobs, each with misfortunes drawn from its seed. A seed that fails prints its story and its command."""

import os
from pathlib import Path

import pytest

from perdure.controller.core.agents import intake
from perdure.controller.journal.format import JournalHeader
from perdure.controller.journal.replay import decode_entry
from perdure.controller.story.json_lines import encode_round
from perdure.controller.story.story import JobStory
from perdure.controller.story.text import tell, tell_round
from perdure.worker_runtime.agent.machine import gathering

from .chaos import run_in_vain, run_seed

FIRST = int(os.environ.get("PERDURE_SIMULATION_SEED", "0"))
QUICK, BLOCKS, SEEDS = 3, 10, 100
"""1,000 jobs in all, of which 300 are quick enough for everyday work; another PERDURE_SIMULATION_SEED gives others."""


@pytest.mark.parametrize(
    "block", [*range(QUICK), *(pytest.param(n, marks=pytest.mark.slow) for n in range(QUICK, BLOCKS))]
)
def test_jobs_end_well_whatever_happens(block: int) -> None:
    for seed in range(FIRST + block * SEEDS, FIRST + (block + 1) * SEEDS):
        try:
            run_seed(seed)
        except AssertionError:
            run_seed(seed, tracing=True)  # the same again, with its story
            raise


@pytest.mark.slow
def test_a_job_that_gets_nowhere_ends_whatever_goes_wrong_in_it() -> None:
    """No mixture of errors, deaths, hangs, lost agents and lost controllers keeps it alive."""
    ends: set[int] = set()
    for seed in range(FIRST, FIRST + 60):
        world = run_in_vain(seed)
        rounds, end = world.last_round + 1, world.controller.finished
        assert end is not None, f"seed {seed}: it runs on after {rounds} rounds"
        assert rounds < 60, f"seed {seed}: {rounds} rounds"
        ends.add(end.code)
    assert 93 in ends


def test_programs_without_a_resilient_function_end_well_too() -> None:
    worlds = [run_seed(seed, plain=True) for seed in range(FIRST, FIRST + 2 * SEEDS)]
    assert {0, 75, 90, 143} <= {world.controller.job.state.code for world in worlds}
    assert sum(world.last_round >= 2 for world in worlds) > 10
    assert sum(world.controller.job.state.incarnation > 1 for world in worlds) > 20


@pytest.mark.slow
def test_jobs_end_well_if_agents_gather_reports_as_in_a_large_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gathering, "GATHER_FROM", 0)
    for seed in range(FIRST, FIRST + SEEDS):
        run_seed(seed)


@pytest.mark.slow
@pytest.mark.parametrize("plain", [False, True])
def test_jobs_end_well_if_the_journal_loses_the_reason_of_an_abort(plain: bool) -> None:
    worlds = [run_seed(seed, plain=plain, power_cuts=True) for seed in range(FIRST, FIRST + 3 * SEEDS)]
    assert plain or sum(len(world.forgotten) for world in worlds) > 50


@pytest.mark.slow
def test_inspect_tells_every_round_of_every_job() -> None:
    for seed in range(FIRST, FIRST + SEEDS):
        world, story = run_seed(seed), JobStory(Path("journal"), JournalHeader(1, "job", 1, 0.0))
        for record in world.controller.journal:
            story.take(decode_entry(record))
        assert list(tell(story))
        assert len(story.rounds) == world.controller.job.state.round.index + 1, f"seed {seed}"
        for chapter in story.rounds:
            assert list(tell_round(story, chapter))
            assert encode_round(story, chapter)


def test_the_short_way_of_usual_reports_changes_no_story(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds = range(FIRST, FIRST + 30)
    stories = [run_seed(seed, tracing=True).script() for seed in seeds]
    monkeypatch.setattr(intake, "_take_quickly", intake.take)
    assert [run_seed(seed, tracing=True).script() for seed in seeds] == stories


def test_a_seed_is_a_script() -> None:
    """The same seed gives the same story, to the last line."""
    assert run_seed(11, tracing=True).script() == run_seed(11, tracing=True).script()


@pytest.mark.slow
def test_the_seeds_are_worth_their_time() -> None:
    """They must reach what they are meant to prove: restarts, budgets, shrunk worlds, lost controllers, checkpoints."""
    worlds = [run_seed(seed) for seed in range(250)]
    ends = {world.controller.job.state.code for world in worlds}
    assert {0, 75, 90} <= ends
    assert any("left, at least 1 needed" in world.controller.job.state.reason for world in worlds)
    assert sum(world.last_round >= 2 for world in worlds) > 40
    assert sum(world.controller.job.state.incarnation > 1 for world in worlds) > 30
    said = {line.event for world in worlds for line in world.controller.log}
    assert {"recovered", "killed", "node_lost", "isolated", "controller_back", "complete", "slot_gone"} <= said
    assert {"stopping", "stop_step", "stop_late"} <= said
    assert sum(bool(world.stops) for world in worlds) > 3
    storages = [world.storage for world in worlds if world.storage is not None]
    resumes = [resume for storage in storages for resume in storage.resumes if resume is not None]
    assert sum(len(storage.publishes) for storage in storages) > 30
    assert sum(resume.local for resume in resumes) > 20
    assert sum(not resume.local for resume in resumes) > 10
    assert sum(storage.drops for storage in storages) > 30
    assert {"checkpoint", "save_failed", "unpublished", "bad_save", "struck"} <= said
