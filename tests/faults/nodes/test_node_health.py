"""A site's own health check, in real jobs."""

TRAINER = """
@perdure.resilient
def train(round):
    emit("entered", round)
    if round.index == 0:
        wait_flag("fail", round)
        raise ValueError("boom")

train()
"""


def test_the_command_excludes_a_node_at_the_start_and_after_a_fault(launch, tmp_path):
    (tmp_path / "bad-n0").write_text("checking\nthe fan has stopped\n")
    command = f"! cat {tmp_path}/bad-$PERDURE_NODE"
    job = launch(TRAINER, nodes=("n0", "n1", "n2"), nproc=1, active_world_size=1, node_health_command=command)
    assert job.wait_round(0)[0].slot == "n1/0"
    (tmp_path / "bad-n1").write_text("the disk is gone\n")
    job.set_flag("fail")
    assert job.wait_round(1)[0].slot == "n2/0"
    assert job.wait_end() == 0
    first, second = (line["text"] for line in job.log("slot_empty"))
    assert first.endswith("code 1: the fan has stopped")
    assert "node n1" in second
    assert (job.run_dir / "bad-nodes").read_text().split() == ["n0", "n1"]
    assert "the disk is gone" in job.log("recovered")[0]["text"]


def test_an_unmodified_script_never_starts_on_a_bad_node(launch):
    job = launch("print('TRAINED')", head="", node_health_command="no-such-check")
    assert job.wait_end() == 91
    assert "no-such-check" in job.reason()
    assert "TRAINED" not in job.output()


def test_a_command_without_a_result_ends_no_job(launch):
    job = launch("pass", head="", node_health_command="echo no service; exit 75")
    assert job.wait_end() == 0
    assert "no service" in job.log("node_health")[0]["text"]
