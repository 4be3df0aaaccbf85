"""Bridge's recipes, ways of starting it, and versions that differ from the tested ones."""

import re
import textwrap

import pytest

from .jobs import BRIDGES, DEADLINE_S, IN_PROCESS, SHORT, logged, options, processes, reports, resumed_from, weights
from .manual import assert_shown

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

HEAD = """
import json, os, signal, sys
from perdure.tests.integrations.megatron import tiny_bridge
import torch
options = json.loads(sys.argv[1])
"""


@pytest.fixture
def script(tmp_path):
    def write(source):
        (tmp_path / "script.py").write_text(HEAD + textwrap.dedent(source))
        return tmp_path / "script.py"

    return write


def test_a_recipe_survives_an_exception_and_fields_without_effect_are_named(pretrain, undisturbed):
    guide = {"non_persistent_local_ckpt_dir": "local", "non_persistent_local_ckpt_algo": "fully_parallel"}
    variables = {"NCCL_NVLS_ENABLE": 1, "TORCH_NCCL_ASYNC_ERROR_HANDLING": 1}
    train = SHORT | {"exit_duration_in_mins": 600}
    job = pretrain(options("dp", ("raise:1:6",), train=train, checkpoint=guide, env_vars=variables))
    assert job.wait_end(DEADLINE_S) == 0
    assert (resumed_from(job), processes(job)) == ([0, 5], 4)
    assert {each["nvls"] for each in reports(job, "begin")} == {"1"}
    first, *_, last = reports(job, "begin")
    assert last["start_time"] < first["at"], "a restart does not extend exit_duration_in_mins"
    assert weights(job) == undisturbed("dp", train=SHORT)
    warnings = "\n".join(line["text"] for line in job.log() if line["level"] == "warning")
    assert warnings.count('needs non_persistent_ckpt_type = "local" and non_persistent_save_interval') == 1
    assert warnings.count("the script's env_vars has TORCH_NCCL_ASYNC_ERROR_HANDLING=1") == 1
    assert any("world_size_divisor_of = 2" in text for text in logged(job, "settings"))
    assert "Pretrain failed" not in job.output()


@pytest.mark.release
def test_experts_resume_exactly_without_the_failed_steps_metrics(pretrain, undisturbed):
    blocks = {"checkpoint": BRIDGES, "logger": {"log_interval": 1}, "inprocess_restart": IN_PROCESS}
    job = pretrain(options("ep", ("raise_in_forward:1:7",), train=SHORT, **blocks))
    assert job.wait_end(DEADLINE_S) == 0
    before, after = re.findall(r"iteration +5/.*load_balancing_loss: (\S+)", job.output())
    assert before == after
    assert weights(job) == undisturbed("ep", train=SHORT)


@pytest.mark.release
@pytest.mark.gpus(3)
def test_the_job_shrinks_to_a_size_that_divides_the_batch(pretrain):
    given = options("dp", ("barrier:6", "kill:2:6"), train={"global_batch_size": 6, "train_iters": 7})
    job = pretrain(given, nproc=3, granularity="rank", respawn=False, min_world_size=1, standby_interval=1)
    assert job.wait_end(DEADLINE_S) == 0
    assert {(each["step"], each["world"]) for each in reports(job, "begin")} == {(0, 3), (5, 1)}
    assert len(job.log("recovered")) == 1


def test_the_settings_of_an_unrecognized_script_take_effect(pretrain, undisturbed, script):
    given = options("dp", ("nan:1:3", "kill:1:6"), train=SHORT, rerun_state_machine={"rerun_mode": "validate_results"})
    source = """
        if os.environ["RANK"] == "1":  # the job has to wait for this rank, which is still in the script's set-up
            tiny_bridge.wait_for(lambda: "has called Megatron's pretrain()" in tiny_bridge.JOB_LOG.read_text())
        tiny_bridge.main(options)
    """
    job = pretrain(given, script=script(source))
    assert job.wait_end(DEADLINE_S) == 0
    assert not job.log("planned")
    assert {line["verdict"] for line in job.log("result")} == {"transient"}
    assert_shown(job, "rerun state machine")
    assert job.output().count("failed a check") == 1
    assert resumed_from(job)[-1] >= 4
    assert weights(job) == undisturbed("dp", train=SHORT)


def test_unused_features_may_change_and_patches_end_with_the_round(pretrain, script):
    source = """
        import perdure.megatron
        from megatron.bridge.training import callbacks, fault_tolerance, inprocess_restart, state, train
        from megatron.core import rerun_state_machine as reruns

        del inprocess_restart.maybe_wrap_for_inprocess_restart, state.NVRxStragglerDetectionManager
        del fault_tolerance.setup, fault_tolerance.maybe_setup_simulated_fault
        owners = fault_tolerance, train, state.DistributedSignalHandler
        before, machine = [dict(vars(each)) for each in owners], reruns.RerunStateMachine

        def note(context):
            context.user_state["saw"] = type(reruns.get_rerun_state_machine()), os.environ["OF_RECIPE"]

        mine = callbacks.CallbackManager()
        mine.register("on_train_end", note)
        perdure.megatron.enable()
        config = tiny_bridge.configuration(options["blocks"])
        tiny_bridge.pretrain(config, tiny_bridge.forward_step, mine)
        assert mine.user_state == {"saw": (machine, "1")} and not mine.has_callbacks("on_train_step_start")
        assert before == [dict(vars(each)) for each in owners] and config.ft and config.inprocess_restart

        from perdure.integrations.megatron.rerun_state_machine import RerunStateMachine as ours
        methods = {name for name in dir(machine) if name[0] != "_" and callable(getattr(machine, name))}
        assert methods <= set(dir(ours)), methods - set(dir(ours))

        from perdure.tests.integrations.megatron.manual import enable_features
        documented = tiny_bridge.configuration({})
        blocks = documented, documented.train, documented.checkpoint, documented.rerun_state_machine
        known = [set(vars(block)) for block in blocks]
        enable_features(documented)
        assert known == [set(vars(block)) for block in blocks], "the manual sets a field that Bridge lacks"
        print("CHECKED")
    """
    blocks = {name: {"enabled": True} for name in ("inprocess_restart", "nvrx_straggler")}
    blocks |= {"ft": {"enable_ft_package": True}, "train": {"train_iters": 3}, "env_vars": {"OF_RECIPE": 1}}
    job = pretrain(options(checkpoint={"save": None}, **blocks), nproc=1, script=script(source))
    assert job.wait_end(DEADLINE_S) == 0
    assert "CHECKED" in job.output()
