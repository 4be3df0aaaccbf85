"""The README's Bridge job goes through a time limit and through network faults that no restart ends."""

import faulthandler

import pytest

from ...integrations.megatron import slurm_jobs
from ...integrations.megatron.conftest import temporary  # noqa: F401
from ..harness import configured, slurm
from ..readme import submitted_plainly
from .trial import NODES, Trial, assert_same_bits, bridge_job_in

pytestmark = [pytest.mark.slurm, pytest.mark.stub, pytest.mark.release, pytest.mark.timeout(7200)]

STEPS = 100
STEP_S = 3
"""The first attempt has three minutes, so the training outlasts it by at least 40 steps."""


class NetworkTrial(Trial):
    """Each method lets a fault happen, and returns once the job trains again. None sends the job a command."""

    def __init__(self, job, gpus):
        super().__init__(job, server=None)
        self._gpus = gpus

    def reach_time_limit(self):
        """The later attempts get the README's limit, which a waiting job can still be given."""
        job = self._job
        with self._no_step_lost():
            self._await("the requeue before the limit", lambda: self._attempt() == 1)
            self._await("a new limit", lambda: job.slurm_state()["JobState"] != "COMPLETING")
            slurm("scontrol", "update", f"JobId={job.id}", "TimeLimit=4:00:00")
        self.await_training()

    def kill_port(self):
        node = self.nodes()[1]
        self._gpus.port_down(node, reports="turns")
        self.await_training()
        return node

    def break_path(self):
        node = self.nodes()[0]
        self._gpus.bad_path(node, reports="turns")
        self.await_training()
        return node

    def outlast_outage(self):
        """The fabric returns only after the retries and the other nodes have not helped."""
        waits = len(self._job.log("outage"))
        self._gpus.fabric_down()
        self._await("a delayed restart", lambda: len(self._job.log("outage")) > waits)
        self._gpus.fabric_down(on=False)
        self.await_training()

    def nodes(self):
        """Return the node on which each rank has finished its latest step."""
        return {line["rank"]: line["node"] for line in self._trace()}


def test_bridge_outlasts_a_time_limit_a_dead_port_a_bad_path_and_an_outage(gpus, temporary, tmp_path):  # noqa: F811
    """The port and the path are never repaired, so the job has a spare for each."""
    faulthandler.cancel_dump_traceback_later()  # the test outlasts the usual timeout
    for number, node in enumerate(NODES):
        gpus.connect(node, f"10.0.0.{number + 1}")
    env = slurm_jobs.wheel_environment(gpus, temporary, tmp_path) | {"STEPS": str(STEPS), "STEP_S": str(STEP_S)}
    job = bridge_job_in(tmp_path / "job")
    (job.folder / "perdure.toml").unlink()  # no node is lost, so all timeouts keep their defaults
    arguments = ['["none"]']  # without any event, the script saves no checkpoints
    site = {"SITE": f"--nodes={len(NODES)} --time=3"}
    with configured(SlurmdTimeout=300), submitted_plainly(job, env | site, nodes=2, nproc=1, arguments=arguments):
        trial = NetworkTrial(job, gpus)
        trial.await_training()
        trial.reach_time_limit()
        bad_nodes = {trial.kill_port()}
        assert len(job.log("recovered")) == 1, job.describe()
        bad_nodes.add(trial.break_path())
        trial.outlast_outage()
        trial.complete()
        assert job.slurm_state()["Restarts"] == "1", job.describe()
    assert set(trial.nodes().values()) == set(NODES) - bad_nodes
    assert "hca mlx5_0" in job.output.read_text()
    assert job.log("struck") == []

    plain = bridge_job_in(tmp_path / "plain")
    (plain.folder / "hurry").touch()
    healthy = type(gpus)(tmp_path / "healthy", network=True)
    slurm_jobs.run_as_it_is(plain, env | healthy.environment())
    assert_same_bits(job.folder, plain.folder, STEPS)
