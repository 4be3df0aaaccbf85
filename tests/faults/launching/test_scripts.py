"""Unmodified scripts: anything that torchrun can run, and its recovery from faults."""

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from ...suites import in_release
from ..harness import SCRIPT, Job
from ..processes import command_of, processes_with

TRAIN = """
emit("entered")
meet()
while not has_flag("release"):
    time.sleep(0.002)
emit("returned")
"""


@pytest.mark.cold
@pytest.mark.smoke
def test_a_script_without_the_runtime_is_restarted_as_a_whole(launch: Callable[..., Job]) -> None:
    job = launch(TRAIN, head=SCRIPT)
    before = job.wait_round(0)
    job.kill(before[1])
    after = job.wait_round(1)
    assert not {each.key for each in before.values()} & {each.key for each in after.values()}
    assert {rank: each.slot for rank, each in after.items()} == {rank: each.slot for rank, each in before.items()}
    assert job.finish() == 0
    recovery = job.wait_log("recovered")
    assert (recovery["rank"], recovery["kind"], recovery["world_size"]) == (1, "signal", 3)


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.release
def test_ddp_over_gloo_reconnects_after_each_restart_with_torch_preloaded(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        import torch
        import torch.distributed as dist
        from torch.nn.parallel import DistributedDataParallel

        torch.set_num_threads(1)
        dist.init_process_group("gloo")
        assert (dist.get_rank(), dist.get_world_size()) == (RANK, WORLD)
        model = DistributedDataParallel(torch.nn.Linear(2, 1))
        model(torch.ones(1, 2)).sum().backward()
        forked = any(name.endswith("fork_child") for name in sys.modules)
        emit("entered", forked=forked, threads=os.environ["OMP_NUM_THREADS"])
        done = torch.zeros(1)
        while not done:
            done = torch.tensor(float(has_flag("release")))
            dist.all_reduce(done)
            time.sleep(0.02)
        dist.destroy_process_group()
        """,
        head=SCRIPT,
        nproc=2,
    )
    job.kill(job.wait_round(0)[0])
    job.wait_round(1)
    job.wait_for(lambda: has_fork_server(job), "the fork server")
    job.kill(job.wait_round(1)[0])
    assert [each.more["forked"] for each in job.wait_round(2).values()] == [True, True]
    assert job.finish() == 0
    assert job.wait_log("recovered")["rank"] == 0


@pytest.mark.cold
def test_a_script_keeps_its_one_thread_when_it_gets_a_resilient_function(launch: Callable[..., Job]) -> None:
    names = ("OMP_NUM_THREADS", "TORCH_NCCL_ASYNC_ERROR_HANDLING")
    job = launch(
        f"""
        @perdure.resilient
        def train(round):
            emit("has", round, values=[os.environ.get(name) for name in {names}])

        train()
        """,
        nproc=2,
        respawn=False,
        prefix=["env", *(f"--unset={name}" for name in names)],
    )
    assert job.wait_event("has", 60, rank=0).more["values"] == ["1", None]
    assert job.finish() == 0


def has_fork_server(job: Job) -> bool:
    """Whether a fork server has finished its imports and waits for requests."""
    recvmsg = "47" if os.uname().machine == "x86_64" else "212"
    for pid, _ in processes_with(job.mark):
        with suppress(OSError):
            if "fork_child" in command_of(pid) and Path(f"/proc/{pid}/syscall").read_text().split()[0] == recvmsg:
                return True
    return False


def test_section_timeouts_apply_to_a_script_with_the_nvrx_client(launch: Callable[..., Job]) -> None:
    """Only the import differs from NVRx. Rank 0 sends no heartbeats and is not considered hung."""
    job = launch(
        """
        from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient

        client = RankMonitorClient()
        client.init_workload_monitoring()
        emit("entered", limits=str(client.section_timeouts.section))
        for step in range(5):
            client.start_section("step")
            if RANK == 1 and RESTART == 0 and step == 3:
                time.sleep(1000)
            client.end_section("step")
        while not has_flag("release"):
            client.start_section("step")
            time.sleep(0.01)
            client.end_section("step")
        client.shutdown_workload_monitoring()
        emit("returned")
        """,
        head=SCRIPT,
        nproc=2,
        section_warmup_timeout=0,
        rank_section_timeouts="step=7",
        initial_rank_heartbeat_timeout=6,
        rank_heartbeat_timeout=6,
    )
    before = job.wait_round(0)
    assert "'step': 7.0" in before[0].more["limits"]
    job.wait_round(1)
    said = job.wait_log("hang", "in section 'step' for ")
    assert "step=7" in said["text"]
    assert said["rank"] == 1
    assert f"it is blocked at {job.folder}/train.py:" in said["text"]
    assert job.finish() == 0
    assert sorted(job.rounds()) == [0, 1]


@pytest.mark.release
def test_a_finished_rank_waits_for_the_others_and_restarts_with_them(launch: Callable[..., Job]) -> None:
    """As under torchrun, the remaining ranks have no timeout, and a failure of one restarts all."""
    job = launch(
        """
        emit("entered")
        meet()
        if RANK == 0:
            sys.exit()
        wait_flag("fail")
        if RESTART == 0:
            raise ValueError("too late")
        """,
        head=SCRIPT,
        nproc=2,
        completion_timeout=0.1,
    )
    job.wait_round(0)
    job.wait_log("running")
    job.set_flag("fail")
    job.wait_round(1)
    assert job.wait_end() == 0
    assert "ValueError: too late" in job.wait_log("fault")["text"]


@pytest.mark.parametrize(
    ("source", "code", "said"),
    [
        ("import no_such_module", 1, "ModuleNotFoundError"),
        ("import argparse; argparse.ArgumentParser().parse_args(['--wrong'])", 2, "exited with code 2"),
        in_release("sys.exit(75)", 75, "exited with code 75"),
    ],
)
def test_a_permanent_failure_is_not_retried_and_sets_the_exit_code(
    launch: Callable[..., Job], source: str, code: int, said: str
) -> None:
    job = launch(source, head=SCRIPT, nproc=2)
    assert job.wait_end() == code
    assert said in job.reason()


def test_sigterm_reaches_the_scripts_own_handler(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        def leave(number, frame):
            emit("saved")
            sys.exit(75 if RANK else 0)

        signal.signal(signal.SIGTERM, leave)
        emit("entered")
        wait_flag("never")
        """,
        head=SCRIPT,
        nproc=2,
        termination_grace_time=30,
    )
    job.wait_round(0)
    job.signal_agent(signal.SIGTERM)
    assert job.wait_end() == 75
    assert len(job.events("saved")) == 2


@pytest.mark.release
def test_a_hang_in_a_client_section_restarts_all_ranks(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient

        client = RankMonitorClient()
        client.init_workload_monitoring()
        emit("entered")
        meet()
        client.start_section("step")
        if (RESTART, RANK) == (0, 1):
            wait_flag("never")
        client.end_section("step")
        wait_flag("release")
        """,
        head=SCRIPT,
        nproc=2,
        rank_section_timeouts="step=1",
        section_warmup_timeout=0,
    )
    job.wait_round(1)
    assert "step" in job.wait_log("fault")["text"]
    assert job.finish() == 0


def test_a_controller_crash_does_not_affect_a_script(launch: Callable[..., Job]) -> None:
    job = launch(TRAIN, head=SCRIPT, nproc=2)
    before = job.wait_round(0)
    job.wait_log("running")
    os.kill(job.controller_pid(), signal.SIGKILL)
    job.wait_log("controller_back")
    assert [each.event for each in job.events("entered")] == ["entered"] * 2
    job.kill(before[0])
    job.wait_round(1)
    assert job.finish() == 0


@pytest.mark.release
def test_silence_is_a_hang_if_output_timeout_is_set(launch: Callable[..., Job]) -> None:
    job = launch(
        """
        emit("entered")
        while not has_flag("release"):
            if RESTART and RANK:
                print("going on", flush=True)
            time.sleep(0.01)
        """,
        head=SCRIPT,
        nproc=2,
        output_timeout=4,
        heartbeat_interval=0.2,
    )
    job.wait_round(1)
    assert "output_timeout" in job.wait_log("hang")["text"]
    assert job.finish() == 0


@pytest.mark.release
def test_a_suspension_does_not_count_towards_output_timeout(launch: Callable[..., Job]) -> None:
    source = """
        emit("entered")
        while not has_flag("release"):
            print("going on", flush=True)
            time.sleep(0.05)
        """
    job = launch(source, head=SCRIPT, nproc=1, output_timeout=5, heartbeat_interval=0.2)
    stopped = job.agents["n0"].pid, job.wait_round(0)[0].pid
    for pid in stopped:
        os.kill(pid, signal.SIGSTOP)
    for pid, seconds in zip(stopped, (6.0, 0.5), strict=True):  # the agent sends a heartbeat before its rank prints
        end = time.monotonic() + seconds
        job.wait_for(lambda end=end: time.monotonic() > end, "the time of the suspension")
        os.kill(pid, signal.SIGCONT)
    assert job.finish() == 0
    assert job.log("hang") == []


COMMANDS = {
    "module": (sys.executable, "-m", "train"),
    "shell": ("bash", "-c", f"echo begins; {sys.executable} train.py; exit $?"),
    "wrapper": ("env", "FROM=env", sys.executable, "train.py"),
}


@pytest.mark.parametrize("name", [in_release("module"), "shell", in_release("wrapper")])
def test_any_command_can_run_the_script(launch: Callable[..., Job], name: str) -> None:
    job = launch(TRAIN, head=SCRIPT, nproc=2, command=COMMANDS[name])
    job.kill(job.wait_round(0)[1])
    job.wait_round(1)
    assert job.finish() == 0


def test_torchruns_command_line_on_two_nodes(launch: Callable[..., Job]) -> None:
    """The first node starts the controller. The nodes share only a directory."""

    def options(order: int) -> list[str]:
        place = f"--nnodes=2 --nproc_per_node=1 --node_rank={order} --rdzv_id=two --rdzv-backend=c10d"
        return [*place.split(), "--rdzv-endpoint=localhost:29400", "--max-restarts=3"]

    job = launch(TRAIN, head=SCRIPT, nproc=1, nodes=("n0", "n1"), launcher=options, command=["train.py"])
    assigned = job.wait_round(0)
    assert [each.slot for _, each in sorted(assigned.items())] == ["n0/0", "n1/0"]
    job.kill(assigned[1])
    job.wait_round(1)
    assert job.finish() == 0


def test_two_nodes_have_torchruns_environment(launch: Callable[..., Job]) -> None:
    names = ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK", "MASTER_PORT")
    job = launch(
        f"""
        emit("entered", place=[int(os.environ[name]) for name in {names}])
        wait_flag("release")
        """,
        head=SCRIPT,
        nproc=2,
        nodes=("n0", "n1"),
    )
    assigned = job.wait_round(0)
    port = assigned[0].more["place"][-1]
    assert {rank: each.more["place"] for rank, each in assigned.items()} == {
        rank: [rank % 2, 2, rank // 2, 2, rank, port] for rank in range(4)
    }
    os.kill(assigned[3].pid, signal.SIGKILL)
    assert job.wait_round(1)[0].more["place"][-1] != port
    assert job.finish() == 0


def test_an_undetected_resilient_function_still_restarts_in_process(launch: Callable[..., Job]) -> None:
    job = launch("run()", nproc=3, active_world_size=2, agent_options=["--plain", "--granularity=rank"])
    before = job.wait_round(0)
    assert "--no-plain" in job.wait_log("program")["text"]
    job.kill(before[1])
    after = job.wait_round(1)
    assert after[0].key == before[0].key, "the surviving rank must keep its process"
    assert job.finish() == 0
