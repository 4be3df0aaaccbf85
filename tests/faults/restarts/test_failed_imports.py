"""Real jobs in which one node lacks a module, as without the mount of the team's code."""

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...suites import in_release
from ..harness import SCRIPT

pytestmark = pytest.mark.slow

HEAD = """
import sys
sys.path.insert(0, os.environ["CODE"])
import our_model
import torch
"""

TRAIN = """
    torch.distributed.barrier()
    print("trained on", os.environ["PERDURE_NODE"], flush=True)
"""

STEPS = f"""{HEAD}
import perdure

torch.distributed.init_process_group("gloo")
for step, _ in perdure.steps(2, model=torch.nn.Linear(1, 1)):{TRAIN}"""

DECORATED = f"""{HEAD}
import perdure

@perdure.resilient
def train(round):
    torch.distributed.init_process_group("gloo"){TRAIN}
train()
"""

UNMODIFIED = f"""{HEAD}
def train():
    torch.distributed.init_process_group("gloo"){TRAIN}
train()
"""

OWN_GROUP = f"""{HEAD}
import perdure

torch.distributed.init_process_group("gloo")

@perdure.resilient
def train(round):{TRAIN}
train()
"""


def start(launch, tmp_path, source, *, lacking, nodes=("n0", "n1", "n2"), **settings):
    code = tmp_path / "code"
    code.mkdir(exist_ok=True)
    (code / "our_model.py").touch()
    node_env = {node: {"CODE": str(tmp_path if node in lacking else code)} for node in nodes}
    sizes = {"nproc": 1, "active_world_size": 2, "min_world_size": 2, "granularity": "node"}
    return launch(source, head=SCRIPT, nodes=nodes, node_env=node_env, torch=True, **sizes, **settings)


@pytest.mark.parametrize(
    ("source", "lacking"),
    [
        pytest.param(DECORATED, "n1", id="decorated"),
        pytest.param(UNMODIFIED, "n0", id="unmodified"),
        in_release(STEPS, "n1", id="steps"),
        in_release(OWN_GROUP, "n0", id="own group"),
    ],
)
def test_a_spare_takes_the_place_of_a_node_that_cannot_import(launch, tmp_path, source, lacking):
    job = start(launch, tmp_path, source, lacking=[lacking])
    assert job.wait_end(300) == 0, job.output("controller")
    assert {node for node in job.nodes if "trained on" in job.output(node)} == set(job.nodes) - {lacking}
    (line,) = job.log("suspect")
    assert "our_model" in line["text"]


@pytest.mark.parametrize("source", [DECORATED, STEPS], ids=["decorated", "steps"])
def test_a_module_that_all_nodes_lack_ends_the_job_without_a_retry(launch, tmp_path, source):
    job = start(launch, tmp_path, source, lacking=["n0", "n1", "n2"])
    assert job.wait_end(300) == ExitCode.FAILED
    assert ("our_model" in job.reason(), job.log("recovered"), job.log("suspect")) == (True, [], [])
