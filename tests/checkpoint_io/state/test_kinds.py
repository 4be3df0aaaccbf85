"""Deep, circular and widely shared containers take bounded time and memory."""

import pytest
from torch import nn

import perdure
from perdure.checkpoint_io.state.flatten import flatten
from perdure.checkpoint_io.state.kinds import UnsavableState
from perdure.checkpoint_io.state.objects.graph import Graph
from perdure.checkpoint_io.state.statefuls import unwrapped

from ...worker_runtime.training.loop.runs import Run


def nested(depth, width):
    value = [0]
    for _ in range(depth):
        value = [value] * width
    return value


def save_in_loop(**entries):
    class Saves(Run):
        def save(self, step, state, last=False):
            flatten(unwrapped(state))
            self.last.append(step)

    return Saves(lambda round: list(round.steps(2, **entries))).last


def test_the_walk_of_a_long_chain_ends_at_its_limit():
    model = nn.Module()
    model.chain = nested(30_000, 1)
    graph = Graph()
    graph.add({"model": model})
    assert max(len(node.keys) for node in graph.nodes.values()) == 10_001


def test_a_dict_that_contains_itself_is_refused():
    stats = {"loss": 1.0}
    stats["all"] = stats
    with pytest.raises(UnsavableState, match="contains itself"):
        save_in_loop(stats=stats)


def test_lists_that_are_shared_at_many_levels_are_refused():
    with pytest.raises(UnsavableState, match=r"'tree' has over .* paths"):
        save_in_loop(tree={"root": nested(60, 2)})
    with pytest.raises(UnsavableState, match=r"'tree' has over .* paths"):
        perdure.exact_state(tree=nested(60, 2))


def test_lists_that_are_shared_at_a_few_levels_or_inside_a_model_are_saved():
    model = nn.Module()
    model.tree = nested(60, 2)
    assert save_in_loop(model=model, table=nested(3, 4)) == [1, 2]
