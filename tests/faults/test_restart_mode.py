"""Jobs that restart their processes, by setting or because in-process recovery fails."""

RAISES = """
def fault(round, step):
    if round.rank == 1 and round.index < 2 and step == 3:
        raise ValueError("boom")
run(fault)
"""


def test_process_mode_gives_every_round_new_processes(launch):
    job = launch(RAISES, nproc=2, nodes=("n0", "n1"), active_world_size=3, restart_mode="process")
    rounds = [job.wait_round(index) for index in range(3)]
    assert job.finish() == 0
    assert [len(seats) for seats in rounds] == [3, 3, 3]
    assert len({each.key for seats in rounds for each in seats.values()}) == 9
    assert {line["rank"] for line in job.log("fault")} == {1}
