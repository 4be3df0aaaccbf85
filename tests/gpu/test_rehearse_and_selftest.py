"""The two commands that users run before a long job: `perdure rehearse`, and `perdure selftest` on several nodes."""

import json

import pytest

from ..cli.selftest.running import DEADLINE_S, finish, start  # noqa: F401
from ..faults.framework_scripts import SCRIPTS
from ..rehearsals.conftest import rehearse, start_rehearsal, work  # noqa: F401
from .machines import KITS, CudaPopen, last_gpus
from .scripts import node_environments

pytestmark = pytest.mark.fault


@pytest.fixture
def rehearse_loop(rehearse, gpus):  # noqa: F811
    def run(result, *, steps, nproc, **options):
        env = gpus.environment(*KITS) | {"SCRIPT_OPTIONS": json.dumps(options)}
        return rehearse(result, SCRIPTS / "cuda_loop.py", steps=steps, nproc=nproc, env=env, popen=CudaPopen)

    return run


@pytest.mark.release
def test_a_rehearsal_passes_an_exact_script(rehearse_loop):
    report = rehearse_loop("exact", steps=9, nproc=2, parallelism="fsdp2")
    assert {"model", "optimizer", "masks", "random.cuda", "batch"} <= set(report["compared"])
    assert not report["leaks"]


def test_a_cuda_generator_in_a_variable_of_the_loop_is_restored_without_being_passed(rehearse_loop):
    report = rehearse_loop("exact", steps=6, nproc=1, parallelism="ddp", passes_generator=False)
    assert "masks" not in report["compared"]


def test_a_rehearsal_names_a_cuda_generator_that_is_not_restored(rehearse_loop):
    report = rehearse_loop("differs", steps=6, nproc=1, parallelism="ddp", generator_in_list=True)
    assert "unsaved" in report["fix"]


@pytest.fixture
def selftest(start, work, gpus):  # noqa: F811
    """Return a function that runs the self-test on several nodes, requires that it passes, and returns its report."""

    def run(*words, nodes, nproc):
        processes = []
        for index, (node, env) in enumerate(node_environments(gpus, nodes, nproc).items()):
            own = gpus.environment(*KITS) | env | {"PERDURE_NODE": node}
            processes.append(start(f"--nnodes={nodes}", f"--node-rank={index}", *words, env=own, popen=CudaPopen))
        code, output, report = finish(processes[0], work)
        assert code == 0, output
        assert {each.wait(DEADLINE_S) for each in processes} == {0}
        assert (report["backend"], len(report["nodes"]), len(report["ranks"])) == ("nccl", nodes, nodes * nproc)
        not_passed = {name for name, case in report["cases"].items() if case["status"] != "pass"}
        assert not_passed <= {"leaks-nvls"}, output  # that case is skipped unless --cases names it
        return report

    return run


@pytest.mark.release
@pytest.mark.gpus(3)
@pytest.mark.distinct_gpus
@pytest.mark.whole_gpu
def test_the_selftest_survives_faults_and_a_lost_node(selftest):
    report = selftest("--cases=devices,kill-rank0-save,hang-backward,node-loss", nodes=3, nproc=1)
    survivors = [report["cases"][name]["survivors"] for name in ("kill-rank0-save", "hang-backward", "node-loss")]
    assert survivors == [2, 3, 2]


@pytest.mark.newest
@pytest.mark.distinct_gpus
@pytest.mark.whole_gpu
def test_the_selftest_passes_with_the_newest_torch(selftest, gpus):
    other_cases = "devices,[!d]*"
    cases = selftest(f"--cases=default-ddp-kill,default-fsdp2-sticky,{other_cases}", nodes=2, nproc=1)["cases"]
    assert cases["default-ddp-kill"]["detail"] == "same bits after the rescue of step 34"
    sharded = cases["default-fsdp2-sticky"]
    assert sharded["detail"] == "same bits after the standby of step 32"
    assert sharded["measurements"]["gpu_memory_percent"] > 75
    assert {"step_cost_ms", "standby_stall_ms"} <= sharded["measurements"].keys()
    assert sum(sharded["recovery_parts_s"].values()) > sharded["recovery_s"]
    assert (sharded["survivors"], cases["node-loss"]["survivors"]) == (0, 1)
    if not gpus.is_real:
        ranks = {call["pid"] for call in gpus.calls("connect")}
        assert {call["pid"] for call in gpus.calls("expand")} >= ranks, "a rank has not used expandable segments"


@pytest.mark.release
@pytest.mark.gpus(4)
@pytest.mark.distinct_gpus
@pytest.mark.whole_gpu
def test_the_whole_selftest_passes_on_two_nodes(selftest):
    report = selftest(nodes=2, nproc=2)
    assert report["cases"]["node-loss"]["survivors"] == 2


@pytest.mark.whole_gpu
def test_two_ranks_of_the_selftest_share_the_only_gpu(start, work, gpus):  # noqa: F811
    env = gpus.environment() | {"CUDA_VISIBLE_DEVICES": last_gpus(gpus, 1)}
    cases = "default-ddp-kill,devices,kill-item,sticky-error" if gpus.is_simulated else "*"
    process = start(f"--cases={cases}", env=env, popen=CudaPopen)
    code, output, report = finish(process, work)
    assert code == 0, output
    not_passed = {name for name, case in report["cases"].items() if case["status"] != "pass"}
    assert {"devices"} <= not_passed <= {"devices", "node-loss", "leaks-nvls"}
    assert report["shares_gpu"]
    assert len({rank["NCCL_HOSTID"] for rank in report["ranks"]}) == 2
    assert "The ranks shared this machine's only GPU" in output


def test_the_selftest_shares_no_gpu_if_it_is_given_the_number_of_ranks(start, work, gpus):  # noqa: F811
    env = gpus.environment() | {"CUDA_VISIBLE_DEVICES": last_gpus(gpus, 1)}
    refused = start("--nproc=2", env=env, popen=CudaPopen)
    _, error = refused.communicate(timeout=DEADLINE_S)
    assert refused.returncode == 78
    assert "has 1 GPU for 2 ranks" in error
    assert "leave out --nproc" in error
