"""The code of a script before and after `pretrain()`, in jobs with hot spares.

Most jobs put a small function in the place of Megatron's, so that they need no GPU.
"""

import json
import textwrap
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.settings import spare_mode
from perdure.protocol.reports.spares import SpareMode

from .jobs import DEADLINE_S, options, reports

HEAD = """
    import atexit, types, torch.distributed
    from perdure.integrations.megatron.settings import in_rounds
    from perdure.worker_runtime.training.rank_reads import watch_rank_reads

    watch_rank_reads()
    atexit.register(emit, "handler")

    def pretrain(call=0, exits=False, **restart):
        def train(round):
            emit("entered", round)
            wait_flag(f"finish{call}", round)
            if exits:
                sys.exit(0)

        blocks = {"inprocess_restart": types.SimpleNamespace(enabled=bool(restart), **restart)}
        in_rounds(train, blocks, [], can_reuse=True)
"""


def start(launch, source, **settings):
    return launch(textwrap.dedent(HEAD) + textwrap.dedent(source), plain=False, **settings)


def pids(events):
    return sorted(event.pid for event in events)


@pytest.mark.fault
def test_a_hot_spare_follows_to_a_second_call_and_runs_nothing_after_the_last(launch):
    source = """
        emit("started")
        for call in range(2):
            try:
                pretrain(call, exits=True)
            except (SystemExit, Exception):
                emit(f"after{call}", variable=dict(os.environb)[b"RANK"].decode())
            finally:
                emit(f"finally{call}")
    """
    job = start(launch, source, nproc=2, active_world_size=1)
    first = job.wait_round(0)
    job.kill(first[0])
    second = job.wait_round(1)
    # The spare can take over before the exit is reported, and a slot gets no new process once the call has returned.
    job.wait_for(lambda: len(job.events("started", slot=first[0].slot)) == 2, "the killed rank's replacement")
    job.set_flag("finish0")
    assert pids(job.wait_round(2).values()) == pids(second.values())
    job.wait_event("after0", slot=first[0].slot)
    variables = {event.slot: event.more["variable"] for event in job.events("after0")}
    assert variables == {second[0].slot: "0", first[0].slot: "1"}

    job.kill(second[0])
    last = job.wait_round(3)
    job.set_flag("finish1")
    assert job.wait_end() == 0
    assert pids(job.events("after1")) == pids(last.values())
    assert "SpareDismissed" not in job.output()


@pytest.mark.fault
def test_a_hot_spare_runs_its_exit_handlers_but_neither_delays_nor_fails_the_job(launch):
    source = """
        try:
            pretrain()
            emit("after")
        finally:
            if "PERDURE_SPARE" in os.environ:
                atexit.register(lambda: (emit("spare's handler"), signal.pause()))
                sys.exit(16)
    """
    job = start(launch, source, nproc=2, active_world_size=1)
    ranks = job.wait_round(0)
    job.set_flag("finish0")
    assert job.wait_end() == 0
    assert pids(job.events("after")) == pids(ranks.values())
    assert len(job.events("spare's handler")) == 1


@pytest.mark.fault
def test_a_process_that_has_read_another_rank_starts_again_and_the_survivor_stays(launch):
    source = """
        rank, size = os.getenv("RANK"), os.environ["WORLD_SIZE"]
        pretrain(granularity="rank")
        emit("after", read=[rank, size])
    """
    job = start(launch, source, nproc=3, active_world_size=2, respawn=False)
    first = job.wait_round(0)
    job.kill(first[0])
    second = job.wait_round(1)
    assert second[1].pid == first[1].pid
    job.set_flag("finish0")
    assert job.wait_end() == 0
    read = {event.pid: event.more["read"] for event in job.events("after")}
    assert read == {second[0].pid: ["0", "2"], second[1].pid: ["1", "2"]}


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.parametrize("reads_early", [False, True])
def test_the_scripts_own_reserve_returns_but_does_not_pass_for_rank_0(launch, reads_early):
    source = f"""
        perdure.configure({{"active_world_size": 1, "restart_mode": "process"}})
        emit("started")
        early = {reads_early} and os.environ["RANK"]
        pretrain(active_world_size=1)
        emit("after", variable=early or os.environ["RANK"])
    """
    job = start(launch, source, nproc=2)
    killed = job.wait_round(0)[0]
    job.kill(killed)
    last = job.wait_round(1)
    # The spare can take over before the exit is reported, and a slot gets no new process once the call has returned.
    job.wait_for(lambda: len(job.events("started", slot=killed.slot)) >= 2, "the killed rank's replacement")
    job.set_flag("finish0")
    assert job.wait_end() == 0
    assert len(job.events("after")) == 2
    assert pids(event for event in job.events("after") if event.more["variable"] == "0") == pids(last.values())


@pytest.mark.fault
@pytest.mark.release
@pytest.mark.xdist_group("bridge")
def test_bridge_exports_once_after_a_hot_spare_has_become_rank_0(pretrain, tmp_path):
    script = tmp_path / "export.py"
    source = """
        import json, os, sys, perdure.megatron
        from perdure.tests.integrations.megatron import tiny_bridge
        from megatron.bridge.utils.common_utils import get_rank_safe

        perdure.megatron.enable()
        rank = get_rank_safe()
        tiny_bridge.main(json.loads(sys.argv[1]))
        with open("exports", "a") as file:
            print(json.dumps([rank, os.getpid()]), file=file)
    """
    script.write_text(textwrap.dedent(source))
    given = options("dp", ("kill:0:2",), train={"train_iters": 3})
    job = pretrain(given, script=script, nproc=2, active_world_size=1, granularity="rank", respawn=False)
    assert job.wait_end(DEADLINE_S) == 0
    assert json.loads((job.home / "exports").read_text()) == [0, reports(job, "end")[0]["pid"]]


@pytest.mark.parametrize(
    ("restart", "mode"),
    [
        (None, SpareMode.WAITS),
        (SimpleNamespace(enabled=False, active_world_size=2), SpareMode.WAITS),
        (SimpleNamespace(enabled=True, active_world_size=None), SpareMode.WAITS),
        (SimpleNamespace(enabled=True, active_world_size=4), SpareMode.WAITS),
        (SimpleNamespace(enabled=True, active_world_size=2), SpareMode.RETURNS),
    ],
)
def test_only_reserves_that_the_script_asks_for_return(restart, mode):
    assert spare_mode({"inprocess_restart": restart}, 4) is mode
