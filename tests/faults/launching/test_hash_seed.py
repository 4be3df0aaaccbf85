"""A set of strings has the same order in all processes of a training."""

import pytest

from ..harness import SCRIPT

SOURCE = """
import subprocess

ORDER = "list({f'word {number}' for number in range(50)})"
child = subprocess.run([sys.executable, "-c", f"print({ORDER})"], capture_output=True, text=True, check=True)
emit("entered", orders=[str(eval(ORDER)), child.stdout.strip()], seed=os.environ["PYTHONHASHSEED"])
wait_flag("release")
"""


@pytest.mark.cold
@pytest.mark.parametrize(("given", "seed"), [("--unset=PYTHONHASHSEED", "0"), ("PYTHONHASHSEED=7", "7")])
def test_all_ranks_and_their_children_order_a_set_alike_in_each_round(launch, given, seed):
    job = launch(SOURCE, head=SCRIPT, nproc=2, prefix=["env", given])
    first = job.wait_round(0)
    job.kill(first[1])
    second = job.wait_round(1)
    assert job.finish() == 0
    events = [*first.values(), *second.values()]
    assert len({order for event in events for order in event.more["orders"]}) == 1
    assert {event.more["seed"] for event in events} == {seed}
