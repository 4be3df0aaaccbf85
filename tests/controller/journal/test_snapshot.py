"""A snapshot restores the core's state, and nothing else."""

import gc
import io
import pickle
from pathlib import Path

import pytest

from perdure.controller.journal.snapshot import (
    SnapshotError,
    decode_state,
    digest_of_rules,
    take_snapshot,
)

from ...simulation.snapshots import assert_same_state
from ..core.harness import CoreHarness


def test_a_snapshot_restores_the_state_and_leaves_no_copy_of_it() -> None:
    core = CoreHarness((2, 2)).form()
    gc.collect()
    gc.disable()
    try:
        snapshot = take_snapshot(core.job)
        assert gc.collect() == 0
    finally:
        gc.enable()
    assert_same_state(decode_state(snapshot), core.job)


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("os", "getpid"),
        ("builtins", "getattr"),
        ("perdure.protocol.host.process_id", "boot_id"),
        ("perdure.controller.core.state.learning", "partial"),
        ("perdure.controller.core.state.roster", "sys.getrecursionlimit"),
        ("perdure.controller.journal.journal", "Journal"),
    ],
)
def test_names_from_outside_the_core_are_refused(module: str, name: str) -> None:
    with pytest.raises(SnapshotError, match="is not part of a job's state"):
        decode_state(pickle.GLOBAL + f"{module}\n{name}\n".encode() + pickle.STOP)


@pytest.mark.parametrize("data", [b"", b"nonsense", pickle.dumps([1, 2])])
def test_other_data_is_refused(data: bytes) -> None:
    with pytest.raises(SnapshotError):
        decode_state(data)


def test_a_state_that_could_not_be_loaded_gives_no_snapshot() -> None:
    core = CoreHarness((1,)).form()
    core.state.reason = io.StringIO()
    with pytest.raises(SnapshotError, match="StringIO is not part of a job's state"):
        take_snapshot(core.job)


@pytest.mark.parametrize("folder", ["controller/core/state", "protocol/host", "protocol/run_files"])
def test_the_digest_changes_with_a_type_that_the_state_may_hold(folder: str, tmp_path: Path) -> None:
    module = tmp_path / folder / "record.py"
    module.parent.mkdir(parents=True)
    module.write_text("class Record: ...")
    before = digest_of_rules(tmp_path)
    module.write_text("class Record: field: int")
    assert digest_of_rules(tmp_path) != before
