"""A rank reports the version of a file that it has loaded, and not the one on the disk."""

import os
import sys
import time
from importlib.util import module_from_spec, spec_from_file_location

import pytest

from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.reports.loaded_code import REPLACED
from perdure.protocol.settings import Settings
from perdure.worker_runtime.resume_check.source_files import SourceFiles


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    yield tmp_path / "own_losses.py"
    del sys.modules["own_losses"]


def write(path, text):
    path.write_text(text)
    os.utime(path, ns=(time.time_ns(),) * 2)  # the kernel's own timestamps are coarse


def process_with(path, text):
    files = SourceFiles()
    path.write_text(text)
    spec = spec_from_file_location(path.stem, path)
    sys.modules[path.stem] = module_from_spec(spec)
    spec.loader.exec_module(sys.modules[path.stem])
    return files


def digest(files, path, rank=0, **fields):
    reports = []
    files.report(Enter(1, rank, 2, 0, 1, "", 0, "job", **fields), reports.append)
    return {name: value for report in reports for name, value in report.digests.items()}.get(str(path))


def test_only_other_contents_change_the_digest(path):
    first, same, other = (digest(process_with(path, text), path) for text in ("a = 1", "a = 1", "a = 25"))
    assert first == same != other


def test_a_reused_process_does_not_report_an_edit(path):
    files = process_with(path, "a = 1")
    assert digest(files, path)
    write(path, "a = 25")
    assert digest(files, path) is None


@pytest.mark.parametrize("is_spare", [False, True])
def test_an_edit_between_the_import_and_the_report_is_not_taken_for_the_loaded_code(path, is_spare):
    files = process_with(path, "a = 1")
    if is_spare:
        files.scan()
    else:
        os.utime(sys.modules[path.stem].__cached__, (time.time() - 60,) * 2)  # the set-up has taken a minute
    write(path, "a = 25")
    assert digest(files, path) == REPLACED


def test_other_ranks_report_only_what_has_changed_since_the_job_began(path):
    now = int(time.time())
    assert digest(process_with(path, "a = 1"), path, rank=1, attempt_id=now - 1)
    assert digest(process_with(path, "a = 1"), path, rank=1, attempt_id=now + 1000) is None


def test_a_preloaded_module_is_not_reported(path):
    assert digest(process_with(path, "a = 1"), path, settings=Settings(preload="numpy,own_losses")) is None


@pytest.mark.parametrize("removes_a_module", [False, True])
def test_a_fork_examines_only_its_own_modules_and_misses_none(path, monkeypatch, removes_a_module):
    monkeypatch.setitem(sys.modules, "preloaded_alias", os)
    monkeypatch.setitem(sys.modules, "last_preloaded_alias", os)
    files = SourceFiles()
    files.scan_preloaded()
    if removes_a_module:
        monkeypatch.delitem(sys.modules, "preloaded_alias")
    process_with(path, "a = 1")
    monkeypatch.setitem(sys.modules, "later_alias", os)
    assert digest(files, path)
    assert ("os" in files._names_since_preloading()) == removes_a_module
