"""A run's values, such as a tracker's ID, outlast the nodes if `save` is an object store."""

import pytest

from perdure.checkpoint_io.restore import outages
from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.settings import Settings
from perdure.worker_runtime.identity.record import RunRecord


def test_ranks_and_later_jobs_without_a_shared_directory_agree(s3, tmp_path, monkeypatch):
    monkeypatch.setattr(outages, "PAUSE_S", 0.001)

    def record(job, attempt_id, rank=0, resume=None):
        monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path / f"{job}-{rank}"))
        enter = Enter(0, rank, 2, 0, 1, "", 0, job, attempt_id, resume, Settings(save=f"{s3.url}/run"))
        return RunRecord(enter, pytest.fail)

    assert [record("first", 1, rank).put("id", f"of rank {rank}") for rank in (0, 1)] == ["of rank 0"] * 2
    s3.proxy.refuse("ExpiredToken", "GET", times=2)
    assert record("resumed", 2, resume=Resume(SaveId(5, 1, 0), 2)).value("id", str) == "of rank 0"
    assert record("new", 3).value("id", lambda: "new") == "new"
    assert (len(s3.keys()), list(tmp_path.iterdir())) == (1, [])
