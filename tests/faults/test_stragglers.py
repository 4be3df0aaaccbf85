"""A rank that is slow in a real job: the log names it, and not the ranks that wait for it."""

from collections.abc import Callable

from .harness import Job


def test_a_slow_rank_is_named_with_its_section_until_it_is_as_fast_as_the_others(launch: Callable[..., Job]) -> None:
    """All wait in the same collective, which DistributedDataParallel calls at the end of `backward`."""
    job = launch(
        """
        import torch
        from torch.nn.parallel import DistributedDataParallel
        model = []
        def fault(round, step):
            if not model:
                model.append(DistributedDataParallel(torch.nn.Linear(8, 8)))
            with round.section("forward"):
                time.sleep(0.2 if round.rank == 1 and not is_said("be quick") else 0.02)
                loss = model[0](torch.ones(1, 8)).sum()
            with round.section("backward"):
                loss.backward()
        run(fault, gloo=True)
        """,
        rank_section_timeouts="forward=60,backward=60",
        heartbeat_interval=0.5,
        respawn=False,
    )
    line = job.wait_log("straggler", "takes")
    assert line["ranks"] == [1]
    assert "in section forward" in line["text"]
    assert line["lost_s"] > 0
    job.say("be quick")
    assert job.wait_log("straggler", "is no longer a straggler")["ranks"] == [1]
    assert {rank for each in job.log("straggler") for rank in each["ranks"]} == {1}
    assert job.finish() == 0
