"""The agents and the controller keep working while the file system with all of the job's files stalls."""


def test_a_job_trains_on_after_a_short_stall(shared_mount, launch):
    job = launch(nodes=("n0", "n1"), nproc=1, prefixes=shared_mount.prefixes("controller", "n0", "n1", apart=["n1"]))
    job.wait_round(0)
    job.wait_running()
    with shared_mount.stalled():
        job.set_flag("release")
    assert job.wait_end() == 0
    job.assert_rounds(1)
    assert "completed" in job.output("controller")
