"""Which cases run, and in how many jobs."""

from perdure.cli.selftest.selection import next_job, select, skip_reason
from perdure.worker_runtime.selftest.cases import BY_NAME, CASES


def test_cases_run_in_their_own_order_and_once():
    assert [each.name for each in select(["leaks", "kill-i*", "kill-item"])] == ["kill-item", "leaks"]


def test_a_single_gpu_runs_the_default_jobs():
    assert [case for case in CASES if not skip_reason(case, ["*"], "nccl", nodes=1, ranks=1)] == select(["default-*"])


def test_the_default_jobs_come_first_and_all_other_cases_but_the_loss_of_a_node_share_one_job():
    cases = [case for case in CASES if not skip_reason(case, ["*"], "nccl", nodes=2, ranks=2)]
    assert next_job(cases) == select(["default-ddp-*"])
    assert next_job(cases[2:]) == select(["default-fsdp2-*"])
    assert next_job(cases[4:]) == cases[4:-1]
    assert next_job(cases[-1:]) == [BY_NAME["node-loss"]]


def test_an_optional_case_runs_only_by_its_full_name():
    assert skip_reason(BY_NAME["leaks-nvls"], ["leaks*"], "nccl", nodes=1, ranks=2)
    assert not skip_reason(BY_NAME["leaks-nvls"], ["leaks-nvls"], "nccl", nodes=1, ranks=2)
