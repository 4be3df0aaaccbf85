"""The environment of a job: NCCL's variables and versions, Slurm's."""

import pytest

from perdure.protocol.settings import OFF, Settings
from perdure.worker_runtime.shared.environment_rules import (
    Stack,
    add_missing,
    check_environment,
    describe_defaults,
    nccl_defaults,
    observe,
    raised_timeout_s,
    too_few_gpus,
    watchdog_corrections,
)

GOOD = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "0", "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0", "NCCL_NVLS_ENABLE": "0"}
GPU = Stack(cuda=True, torch="2.13.0+cu130", nccl="2.28.9")
NCCL2 = Stack(cuda=True, torch="2.15.0+cu130", nccl="2.28.9")


def test_a_job_without_cuda_needs_nothing() -> None:
    assert check_environment({}, Stack(torch="1.0")) == []
    assert nccl_defaults({}, Stack(torch="2.13.0"), Settings()) == {}


@pytest.mark.parametrize("stack", [GPU, NCCL2])
def test_an_empty_environment_gets_defaults_that_its_process_groups_accept(stack: Stack) -> None:
    assert check_environment({}, stack) == []
    defaults = nccl_defaults({}, stack, Settings(), is_reusable=True)
    assert defaults == GOOD | {
        "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "100",
        "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    }
    assert watchdog_corrections(defaults, Settings().hard_timeout) == {}


def test_values_that_only_slow_down_a_recovery_are_kept_and_accepted() -> None:
    """NVIDIA's containers set the first variable."""
    environ = {"TORCH_NCCL_USE_COMM_NONBLOCKING": "0", "TORCH_NCCL_DUMP_ON_TIMEOUT": "1"}
    assert check_environment(environ, GPU) == []
    assert not nccl_defaults(environ, GPU, Settings()).keys() & environ.keys()


def test_a_job_that_restarts_processes_may_use_nvls() -> None:
    assert "NCCL_NVLS_ENABLE" not in nccl_defaults({}, GPU, Settings())
    assert "NCCL_NVLS_ENABLE" not in nccl_defaults({}, GPU, Settings(restart_mode="process"), is_reusable=True)


@pytest.mark.parametrize("settings", [None, Settings(), Settings(restart_mode="process")])
def test_the_users_choice_of_nvls_is_kept_and_accepted(settings: Settings | None) -> None:
    environ = {"NCCL_NVLS_ENABLE": "1"}
    assert check_environment(environ, GPU) == []
    assert "NCCL_NVLS_ENABLE" not in nccl_defaults(environ, GPU, settings or Settings(), is_reusable=True)


def test_a_long_hard_timeout_raises_the_timeout_of_torchs_monitor() -> None:
    settings = Settings(hard_timeout=480.0, barrier_timeout=900.0)
    assert nccl_defaults({}, GPU, settings)["TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC"] == "960"
    assert check_environment({}, GPU) == []


def test_no_nccl_rule_applies_to_an_unmodified_script() -> None:
    environ = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1", "NCCL_NVLS_ENABLE": "1"}
    assert check_environment(environ, Stack(cuda=True, torch="2.4.0"), is_unmodified=True) == []
    assert len(check_environment({"SLURM_STEP_ID": "0", "SLURM_WAIT": "30"}, GPU, is_unmodified=True)) == 1


def test_late_defaults_replace_torchruns_and_not_the_scripts() -> None:
    environ = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1", "NCCL_NVLS_ENABLE": "1"}
    add_missing(environ, GOOD)
    assert environ == GOOD | {"NCCL_NVLS_ENABLE": "1"}


@pytest.mark.parametrize(("slots", "gpus", "warns"), [(9, 8, True), (8, 8, False), (4, 0, False)])
def test_more_slots_than_gpus(slots: int, gpus: int, warns: bool) -> None:
    assert bool(too_few_gpus(slots, gpus)) is warns


def test_a_later_task_of_a_node_needs_the_gpus_of_the_earlier_ones() -> None:
    assert "not with --gpus-per-task" in too_few_gpus(1, 1, first_index=1)
    assert not too_few_gpus(1, 8, first_index=7)


@pytest.mark.parametrize(
    ("environ", "stack", "rule"),
    [
        ({}, Stack(cuda=True, torch="2.10.0", nccl="2.28.9"), "torch must be 2.11 or newer"),
        ({}, Stack(cuda=True, torch="2.13.0", nccl="2.26.1"), "NCCL must be 2.26.2 or newer"),
        ({"SLURM_STEP_ID": "0", "SLURM_KILL_BAD_EXIT": "1"}, Stack(), "srun must not kill the step when"),
        ({"SLURM_STEP_ID": "0", "TORCHX_MAX_RETRIES": "0"}, Stack(), "a NeMo-Run job needs perdure"),
        ({"SLURM_STEP_ID": "0", "SLURM_WAIT": "30"}, Stack(), "srun must not kill the step after"),
    ],
)
def test_each_rule(environ: dict[str, str], stack: Stack, rule: str) -> None:
    (found,) = check_environment(GOOD | environ, stack)
    assert found.rule.startswith(rule)
    assert found.given
    assert found.fix


@pytest.mark.parametrize(
    ("environ", "devices", "cuda"),
    [
        ({}, ["null", "nvidia0", "nvidiactl"], True),
        ({}, ["null", "nvidiactl"], False),
        ({}, ["dxg"], True),
        ({"CUDA_VISIBLE_DEVICES": "0,1"}, ["nvidia0"], True),
        ({"CUDA_VISIBLE_DEVICES": ""}, ["nvidia0"], False),
        ({"CUDA_VISIBLE_DEVICES": "-1"}, ["nvidia0"], False),
    ],
)
def test_whether_a_rank_can_see_a_gpu(environ: dict[str, str], devices: list[str], cuda: bool) -> None:
    stack = observe(environ, lambda: devices)
    assert stack.cuda is cuda
    assert stack.torch is not None


def test_torch_2_16_gets_the_new_name_of_a_variable_unless_the_user_has_set_the_old_one():
    old, new = (f"TORCH_{part}_WAIT_TIMEOUT_DUMP_MILSEC" for part in ("NCCL", "FR"))
    stack = Stack(cuda=True, torch="2.16.0+cu130")
    assert nccl_defaults({}, stack, Settings()).keys() & {old, new} == {new}
    assert nccl_defaults({old: "5"}, stack, Settings()).keys() & {old, new} == set()


@pytest.mark.parametrize(
    ("name", "given", "used"),
    [
        *(("TORCH_NCCL_ASYNC_ERROR_HANDLING", mode, "0") for mode in "123"),
        ("NCCL_ASYNC_ERROR_HANDLING", "1", "0"),
        ("TORCH_NCCL_RETHROW_CUDA_ERRORS", "true", "0"),
        ("TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC", "90", "180"),
    ],
)
def test_a_value_that_would_end_healthy_ranks_is_replaced_and_named(name, given, used):
    environ = {name: given}
    assert check_environment(environ, GPU) == []
    defaults = nccl_defaults(environ, GPU, Settings())
    assert defaults[name] == used
    assert f"replaces {name}={given}," in describe_defaults(defaults, environ).text


@pytest.mark.parametrize(
    "environ",
    [
        {"TORCH_NCCL_ENABLE_MONITORING": "0", "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC": "10"},
        {"TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC": "7200"},
        {"SLURM_KILL_BAD_EXIT": "1", "SLURM_WAIT": "30"},  # the batch script: no step, no task to kill
        {"SLURM_STEP_ID": "0", "SLURM_KILL_BAD_EXIT": "0", "SLURM_WAIT": "0"},
    ],
)
def test_environments_that_stay_as_they_are(environ):
    assert check_environment(GOOD | environ, GPU) == []
    assert watchdog_corrections(GOOD | environ, 90.0) == {}


@pytest.mark.parametrize(("timeout_s", "hard_s", "raised_s"), [(600, 630, 1260), (91, 90, None), (5, OFF, None)])
def test_a_timeout_is_only_raised(timeout_s, hard_s, raised_s):
    assert raised_timeout_s(timeout_s, hard_s) == raised_s
