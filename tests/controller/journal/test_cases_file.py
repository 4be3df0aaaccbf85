"""Rejected results pass to a later job through the checkpoint directory."""

from pathlib import Path

import msgspec
import pytest
import trio

from perdure.controller.core.policies.results.stored_cases import directory_of, to_store
from perdure.controller.core.saves.trust.trust import may_be_corrupted
from perdure.controller.core.state.events import CasesRead, CasesSought, Opened, ScriptConfigured
from perdure.controller.core.state.phase import JobPhase
from perdure.controller.journal.cases_file import NAME, CasesFile
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.settings import Settings

from ..core.agents.rejections import STEP, TWO, check, diagnoses, job, reject
from ..core.harness import CoreHarness

SAMPLE = Path(__file__).parents[2] / "stored" / "rejected-results-1"


def open_cases():
    core = job((1, 1))
    reject(core, "n1/0")
    reject(core, "n1/0")
    assert core.ending[0] == 16
    return to_store(core.state)


def next_job():
    core = CoreHarness((1, 1), TWO)
    core.do(ScriptConfigured({"trainer_save_dir": "/shared"}))
    core.do(CasesRead("/shared", open_cases()))
    return core.form()


def waiting_job():
    core = CoreHarness((1, 1), TWO)
    core.do(CasesSought("/shared"))
    core.attach()
    core.reach_barrier(*core.states)
    return core


def test_the_first_round_waits_for_the_read():
    core = waiting_job()
    assert core.phase is JobPhase.FORMING
    core.do(CasesRead("/shared", open_cases()))
    assert core.order("n1").doubted == (STEP,)


def test_a_new_controller_does_not_wait_for_the_read_of_the_previous_one():
    core = waiting_job()
    core.do(Opened("job", 1, 2, 2, TWO))
    core.attach()
    assert core.phase is JobPhase.RUNNING


def test_a_case_that_may_be_another_experiments_does_not_end_the_saves_at_a_fault():
    core = next_job()
    check(core, "n1/0", device="gpu of another node")
    assert not may_be_corrupted(core.state)
    assert "unless the training has changed" in core.logged("result")[0]


def test_the_next_job_continues_the_case_and_stores_it_again():
    core = next_job()
    reject(core, "n1/0", device="gpu of another node")
    assert (core.ending[0], diagnoses(core)) == (17, ["correct"])
    assert len(to_store(core.state)) == 1


def test_a_case_is_kept_until_a_job_has_settled_it():
    core = next_job()
    core.stop_at_once()
    assert to_store(core.state) is None

    core = next_job()
    check(core, "n1/0", device="gpu of another node")
    core.stop_at_once()
    assert (diagnoses(core), to_store(core.state)) == (["persistent"], ())


def test_a_job_without_cases_leaves_the_directory_alone():
    core = job()
    core.stop_at_once()
    assert to_store(core.state) is None


def test_a_ranks_own_code_16_leaves_the_directory_alone():
    core = job()
    core.state.end(ExitCode.RESUME_TO_DISAMBIGUATE, "a rank exited with this code")
    assert to_store(core.state) is None


def test_the_directory_is_that_of_the_durable_checkpoints():
    settings = Settings(trainer_save_dir="/own")
    assert directory_of(settings) == "/own"
    assert directory_of(msgspec.structs.replace(settings, save="/launchers")) == "/launchers"
    assert directory_of(Settings(save="s3://bucket/run")) is None


def test_cases_are_stored_and_removed(tmp_path):
    file = CasesFile(str(tmp_path / "save"), pytest.fail)
    assert trio.run(file.read) == ()
    trio.run(file.replace, open_cases())
    assert trio.run(file.read) == open_cases()
    trio.run(file.replace, ())
    assert list((tmp_path / "save").iterdir()) == []


def test_the_stored_sample_opens():
    assert trio.run(CasesFile(str(SAMPLE), pytest.fail).read) == open_cases()


@pytest.mark.parametrize("content", ["{", '{"cases": 3, "version": 1}', '{"version": 2}'])
def test_an_unusable_file_is_ignored_with_a_warning(tmp_path, content):
    warnings = []
    (tmp_path / NAME).write_text(content)
    assert trio.run(CasesFile(str(tmp_path), warnings.append).read) == ()
    assert [NAME in text for text in warnings] == [True]


def test_a_directory_that_cannot_be_written_is_a_warning(tmp_path):
    warnings = []
    trio.run(CasesFile(str(tmp_path / "no-mount" / "save"), warnings.append).replace, open_cases())
    assert ["the same run directory" in text for text in warnings] == [True]
