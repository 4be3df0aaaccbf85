"""Which of a job's processes print a traceback."""

from types import SimpleNamespace

import pytest

from perdure.worker_runtime.rank.tracebacks import Tracebacks
from perdure.worker_runtime.shared.stderr import ROUTED_OUTPUT


@pytest.mark.parametrize(
    ("run_dir", "is_routed", "attempts", "count"),
    [(".", False, (1, 1), 1), (".", False, (1, 2), 2), (".", True, (1, 1), 2), ("missing", False, (1, 1), 2)],
)
def test_a_traceback_is_left_out_only_if_the_user_has_seen_it(
    run_dir, is_routed, attempts, count, tmp_path, monkeypatch, capfd
):
    monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path / run_dir))
    if is_routed:
        monkeypatch.setenv(ROUTED_OUTPUT, "1")
    for rank, attempt in enumerate(attempts):
        try:
            raise MemoryError(f"GPU {rank}")
        except MemoryError as error:
            Tracebacks().print_if_new(error, SimpleNamespace(original_attempt_id=attempt, rank=rank, round=0))
    assert capfd.readouterr().err.count("Traceback") == count
