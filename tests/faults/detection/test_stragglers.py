"""In a real job, the log names a slow rank and not the ranks that wait for it."""

from collections.abc import Callable

import pytest

from ..harness import Job


@pytest.mark.smoke
@pytest.mark.timed
def test_a_straggler_is_logged_with_its_section_until_it_recovers(launch: Callable[..., Job]) -> None:
    """All ranks wait in the collective that DistributedDataParallel runs at the end of `backward`."""
    job = launch(
        """
        import torch
        from torch.nn.parallel import DistributedDataParallel
        model = []
        def fault(round, step):
            if not model:
                model.append(DistributedDataParallel(torch.nn.Linear(8, 8)))
            with round.section("forward"):
                time.sleep(0.2 if round.rank == 1 and not has_flag("be quick") else 0.02)
                loss = model[0](torch.ones(1, 8)).sum()
            with round.section("backward"):
                loss.backward()
        run(fault, gloo=True)
        """,
        rank_section_timeouts="forward=60,backward=60",
        heartbeat_interval=0.5,
        calc_individual_gpu_perf=False,  # on a busy machine, any rank may become slower than before, and recover
        respawn=False,
    )
    line = job.wait_log("straggler", "as long as its peers")
    assert line["ranks"] == [1]
    assert "in section forward" in line["text"]
    assert line["lost_s"] > 0
    job.set_flag("be quick")
    assert job.wait_log("straggler", "is no longer a straggler")["ranks"] == [1]
    assert job.stragglers() == {1}
    assert job.finish() == 0
