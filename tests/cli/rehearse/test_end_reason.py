"""A rehearsal reports the script's whole error, without the rehearsal's own limit on restarts."""

from perdure.cli.rehearse.launching import _reason_of
from perdure.protocol.run_files.verdict import JobEnd

from ...controller.synthetic_history import running


def test_the_reason_is_the_recorded_root_cause(tmp_path):
    message = "RuntimeError: no licence; no restart is allowed today"
    past = running(tmp_path, num_in_job_restarts=0)
    past.failed(0, 1, error="RuntimeError", message=message)
    past.gathered(0, 0, 1, 2)
    for index in range(3):
        past.died(0, index, code=0)
    end = past.read().end
    reason = _reason_of(JobEnd(end.code, end.reason, end.reason, end.at), tmp_path)
    assert message in reason
    assert end.reason.startswith(f"{reason}; no restart is allowed (num_in_job_restarts=0)")
