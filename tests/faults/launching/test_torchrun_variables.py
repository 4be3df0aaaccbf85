"""A script with a resilient function has torchrun's variables from its first line, corrected for each round."""

import pytest

from ..harness import SCRIPT
from ..operator_commands import ask

HEAD = """
import os
PREFIXES = ("RANK", "WORLD_SIZE", "LOCAL_", "GROUP_", "ROLE_", "MASTER_", "TORCHELASTIC_", "PERDURE_SPARE")
def variables():
    return {name: value for name, value in os.environ.items() if name.startswith(PREFIXES)}
first = variables()
from trainer_kit import run, emit
emit("started", variables=first)
"""
RESILIENT = 'run(enter=lambda round: emit("inside", round, variables=variables()))'


def started(job, event):
    return job.wait_event("started", pid=event.pid).more["variables"]


def test_the_first_line_sees_the_first_round_on_two_nodes(launch):
    job = launch(RESILIENT, head=HEAD, nproc=2, nodes=("n0", "n1"))
    for rank, inside in job.wait_round(0, "inside").items():
        seen = started(job, inside)
        assert seen == inside.more["variables"]
        place = [seen[name] for name in ("RANK", "ROLE_RANK", "LOCAL_RANK", "GROUP_RANK", "WORLD_SIZE")]
        assert place == [str(rank), str(rank), str(rank % 2), str(rank // 2), "4"]
    job.kill(job.rounds()[0][3])
    replacement = job.wait_round(1, "inside")[3]
    before, inside = started(job, replacement), replacement.more["variables"]
    assert before | {"MASTER_PORT": ""} == inside | {"MASTER_PORT": ""}
    assert inside["TORCHELASTIC_RESTART_COUNT"] == "1"
    assert job.finish() == 0


def test_a_spare_has_a_rank_beyond_the_world_until_it_takes_over(launch):
    job = launch(RESILIENT, head=HEAD, nproc=1, nodes=("n0", "n1", "n2"), active_world_size=2, respawn=False)
    first = job.wait_round(0, "inside")
    seen = job.wait_event("started", slot="n2/0").more["variables"]
    assert (seen["RANK"], seen["WORLD_SIZE"], seen["PERDURE_SPARE"]) == ("2", "2", "1")
    assert seen["MASTER_PORT"] != first[0].more["variables"]["MASTER_PORT"]
    job.kill(first[0])
    spare = job.wait_round(1, "inside")[0]
    now = spare.more["variables"]
    assert (spare.slot, now["RANK"], now["ROLE_RANK"], now["GROUP_RANK"]) == ("n2/0", "0", "0", "0")
    assert "PERDURE_SPARE" not in now
    assert job.finish() == 0


@pytest.mark.release
def test_a_use_in_a_branch_that_is_not_taken_leaves_an_unmodified_script(launch):
    source = """
        import perdure

        def train(round=None):
            emit("entered")
            wait_flag("release")

        if "RESILIENT" in os.environ:
            train = perdure.resilient(train)
        train()
        """
    job = launch(source, head=SCRIPT, nproc=2)
    job.wait_log("running")
    job.kill(job.wait_round(0)[1])
    job.wait_round(1)
    assert job.finish() == 0


def test_a_use_in_a_branch_that_is_taken_gets_hot_spares_on_other_nodes(launch):
    source = """
        import perdure
        emit("started")

        def train(round):
            wait_flag("release")

        if "RESILIENT" not in os.environ:
            train = perdure.resilient(train)
        train()
        """
    job = launch(source, head=SCRIPT, nproc=1, nodes=("n0", "n1"), active_world_size=1)
    assert job.wait_event("started", slot="n1/0").rank == 1
    assert job.finish() == 0


@pytest.mark.slow
def test_a_script_that_trains_without_calling_its_function_is_restarted_as_a_whole(launch):
    source = """
        import perdure, torch, torch.distributed as dist

        @perdure.resilient
        def unused(round): ...

        dist.init_process_group("gloo")
        total = torch.ones(1)
        dist.all_reduce(total)
        emit("entered", total=int(total))
        wait_flag("release")
        dist.destroy_process_group()
        """
    job = launch(source, head=SCRIPT, nproc=3, active_world_size=2)
    before = job.wait_round(0)
    job.wait_log("running")
    assert job.log("fault") == []
    job.kill(before[1])
    after = job.wait_round(1)
    assert [each.more["total"] for each in (*before.values(), *after.values())] == [2] * 4
    assert after[0].key != before[0].key
    assert job.finish() == 0
    job.assert_rounds(2)


@pytest.mark.slow
def test_a_process_group_before_the_function_does_not_prevent_restarts_in_place(launch):
    source = """
        import torch.distributed as dist

        dist.init_process_group("gloo")
        wait_flag("go")
        dist.barrier()
        dist.destroy_process_group()
        run(lambda round, step: 1 / (round.index or round.rank or step - 3), gloo=True)
        """
    job = launch(source, nproc=2)
    job.wait_log("program", "rendezvous")
    job.set_flag("go")
    assert job.survivors(job.wait_round(0, "connected"), job.wait_round(1, "connected")) == 2
    assert job.finish() == 0


def test_later_processes_see_the_first_sizes_and_only_a_reload_changes_the_settings(launch):
    source = """
        import itertools, time, perdure
        limit = 300 if os.path.exists(os.path.join(os.path.dirname(__file__), "edited")) else 200
        perdure.configure({"active_world_size": 1, "granularity": "rank", "num_in_job_restarts": limit})

        @perdure.resilient
        def train(round):
            emit("inside", round, limit=round.settings.num_in_job_restarts)
            for step in itertools.count(1):
                if round.should_stop(step):
                    return
                time.sleep(0.01)

        train()
        """
    job = launch(source, head=HEAD, nproc=2)
    first = job.wait_round(0, "inside")[0]
    (job.folder / "edited").touch()
    job.kill(first)
    job.wait_log("settings", "num_in_job_restarts = 300 instead of 200")
    job.kill(job.wait_round(1, "inside")[0])
    replacement = job.wait_round(2, "inside")[0]
    sizes = [started(job, replacement)[name] for name in ("WORLD_SIZE", "ROLE_WORLD_SIZE", "LOCAL_WORLD_SIZE")]
    assert sizes == ["2", "2", "2"]
    assert replacement.more["limit"] == 200
    job.wait_for(lambda: any(line.get("round") == 2 for line in job.log("recovered")), "round 2")
    ask(job, "reload")
    assert job.wait_round(3, "inside")[0].more["limit"] == 300
    job.wait_log("running", "perdure reload")
    ask(job, "stop")
    job.wait_end()


@pytest.mark.release
def test_a_late_hot_spare_does_not_set_the_second_functions_settings(launch):
    source = """
        import perdure
        from trainer_kit import wait_flag
        settings = {"active_world_size": 1, "granularity": "rank"}
        perdure.configure(settings)
        has_trained = perdure.resilient(lambda round: True)()
        limit = 100
        if not has_trained:
            limit = 200
            wait_flag("spare")
        perdure.configure(settings | {"num_in_job_restarts": limit})
        if has_trained:
            wait_flag("rank")
        run(enter=lambda round: emit("inside", round, limit=round.settings.num_in_job_restarts))
        """
    job = launch(source, head=HEAD, nproc=2)
    job.wait_log("settings", "num_in_job_restarts = 100")
    job.set_flag("spare")
    job.wait_log("settings", "num_in_job_restarts = 200 instead of 100")
    job.set_flag("rank")
    assert job.wait_round(1, "inside")[0].more["limit"] == 100
    assert job.finish() == 0


def test_a_process_that_skips_a_function_has_the_sizes_of_its_ranks_afterwards(launch):
    source = """
        import perdure
        from trainer_kit import wait_flag
        perdure.configure({"active_world_size": 1, "granularity": "rank"})
        perdure.resilient(lambda round: None)()
        emit("between", variables=variables())

        @perdure.resilient
        def train(round):
            emit("inside", round)
            wait_flag("end", round)

        train()
        """
    job = launch(source, head=HEAD, nproc=2)
    first = job.wait_round(1, "inside")[0]
    job.kill(first)
    successor = job.wait_round(2, "inside")[0]
    for process in (first, successor):
        assert started(job, process)["WORLD_SIZE"] == "2"
        between = job.wait_event("between", pid=process.pid).more["variables"]
        assert (between["WORLD_SIZE"], between["ROLE_WORLD_SIZE"]) == ("1", "1")
    job.set_flag("end")
    assert job.finish() == 0
