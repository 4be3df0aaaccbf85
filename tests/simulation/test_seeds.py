"""Many complete jobs with faults generated from a seed. A failing seed prints its trace and a command to rerun it."""

import os
from pathlib import Path

import pytest

from perdure.controller.core.agents import intake
from perdure.controller.core.job import Job
from perdure.controller.core.state.events import Opened
from perdure.controller.history.attempt import AttemptHistory
from perdure.controller.history.recorder import HistoryRecorder
from perdure.controller.journal.replay import decode_entry
from perdure.controller.model.build import build_model
from perdure.controller.views.details import format_history, format_round
from perdure.controller.views.json_lines import encode_round
from perdure.worker_runtime.agent.machine import gathering

from .chaos import run_in_vain, run_seed

FIRST = int(os.environ.get("PERDURE_SIMULATION_SEED", "0"))
BLOCKS, SEEDS = (3, 4), 100
"""Jobs 300 to 499; the test of coverage runs the first 300. Set PERDURE_SIMULATION_SEED to run different ones."""


@pytest.mark.parametrize("block", BLOCKS)
def test_jobs_terminate_and_keep_invariants_under_random_faults(block: int) -> None:
    for seed in range(FIRST + block * SEEDS, FIRST + (block + 1) * SEEDS):
        try:
            run_seed(seed)
        except AssertionError:
            run_seed(seed, tracing=True)  # rerun to get the trace
            raise


@pytest.mark.slow
def test_job_without_progress_always_ends() -> None:
    """No combination of exceptions, kills, hangs, lost agents and lost controllers keeps such a job running."""
    ends: set[int] = set()
    for seed in range(FIRST, FIRST + 60):
        world = run_in_vain(seed)
        rounds, end = world.last_round + 1, world.controller.finished
        assert end is not None, f"seed {seed}: it runs on after {rounds} rounds"
        assert rounds < 60, f"seed {seed}: {rounds} rounds"
        ends.add(end.code)
    assert 93 in ends


def test_unmodified_scripts_keep_invariants() -> None:
    worlds = [run_seed(seed, plain=True) for seed in range(FIRST, FIRST + 2 * SEEDS)]
    assert {0, 75, 90, 143} <= {world.controller.job.state.code for world in worlds}
    assert sum(world.last_round >= 2 for world in worlds) > 10
    assert sum(world.controller.job.state.incarnation > 1 for world in worlds) > 20


@pytest.mark.slow
def test_invariants_hold_when_agents_batch_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gathering, "GATHER_FROM", 0)
    for seed in range(FIRST, FIRST + SEEDS):
        run_seed(seed)


@pytest.mark.slow
def test_inspect_shows_every_round_of_every_job() -> None:
    for seed in range(FIRST, FIRST + SEEDS):
        world, job, records, base = run_seed(seed), Job(), [], 0.0
        recorder = HistoryRecorder(job)
        for entry in map(decode_entry, world.controller.journal):
            if isinstance(entry.event, Opened):
                recorder, base = HistoryRecorder(job), entry.event.wall - entry.now
            records += recorder.decided([entry.event], job.on(entry.event, entry.now), base + entry.now)
        history = AttemptHistory(Path("run"), records[0])
        for record in records[1:]:
            history.add(record)
        assert list(format_history(history))
        assert [round.index for round in history.rounds] == list(range(job.state.round.index + 1)), f"seed {seed}"
        for round in history.rounds:
            assert list(format_round(history, round))
            assert encode_round(history, round)
            assert list(history.assignments(round)) == list(range(round.world_size)), f"seed {seed}"
        if history.rounds:
            assigned = {rank: assignment.slot for rank, assignment in history.assignments(history.rounds[-1]).items()}
            assert assigned == {rank: record.slot for rank, record in job.state.round.assignments.items()}, (
                f"seed {seed}"
            )
        goodput = build_model([history], history.last).goodput
        assert sum(goodput.seconds.values()) == pytest.approx(history.last - history.began), f"seed {seed}"


def test_fast_path_for_reports_does_not_change_the_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    seeds = range(FIRST, FIRST + 30)
    scripts = [run_seed(seed, tracing=True).script() for seed in seeds]
    monkeypatch.setattr(intake, "_take_quickly", intake.take)
    assert [run_seed(seed, tracing=True).script() for seed in seeds] == scripts


def test_same_seed_gives_the_same_trace() -> None:
    assert run_seed(11, tracing=True).script() == run_seed(11, tracing=True).script()


@pytest.mark.slow
def test_seeds_cover_the_important_cases() -> None:
    """The seeds must reach restarts, exhausted budgets, smaller world sizes, failovers and checkpoints."""
    worlds = [run_seed(seed) for seed in range(300)]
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
    assert {"checkpoint", "save_failed", "unpublished", "bad_save"} <= said  # `trainings/` covers quarantines
