"""The state of a dead rank after its update, from its capsule and a replica's snapshots."""

import numpy as np
import pytest
import torch

from perdure.worker_runtime.rescue.merging import CannotMerge, merged, require_evidence
from perdure.worker_runtime.rescue.snapshot import Snapshots, rewound


class Wrapper:
    def __init__(self, **entries):
        self.entries = entries

    def state_dict(self):
        return {name: each.clone() if torch.is_tensor(each) else each for name, each in self.entries.items()}

    def load_state_dict(self, state):
        self.entries = state


def state_of_dead(dead, replica, update):
    snapshots = Snapshots()
    capsule, before = snapshots.take(dead).data, snapshots.take(replica)
    update(replica)
    after = snapshots.take(replica)
    return rewound(merged(before.tree(capsule), before.tree(), after.tree()), after)


def test_what_the_update_changes_is_the_replicas_and_the_rest_is_the_dead_ranks_own():
    def build(rank):
        inside = Wrapper(
            weight=torch.zeros(20_000), bias=torch.zeros(2), seen=torch.tensor(rank), order=np.arange(rank)
        )
        return {"inside": inside, "counts": {"steps": 4, "nan": float("nan"), "tokens": [rank]}}

    def update(state):
        state["inside"].entries["weight"] += 1
        state["inside"].entries["bias"] += 2
        state["inside"].entries["moments"] = torch.ones(3)
        state["counts"]["steps"] += 1

    state = state_of_dead(build(7), build(1), update)
    inside = state["inside"].state_dict()
    assert inside["weight"].eq(1).all(), "the state dict returns copies, so the one from before the update is stale"
    assert [inside[name].tolist() for name in ("bias", "seen", "moments")] == [[2, 2], 7, [1, 1, 1]]
    assert (len(inside["order"]), state["counts"]["steps"], state["counts"]["tokens"]) == (7, 5, [7])


def test_an_entry_that_differs_between_ranks_and_changes_in_the_update_is_refused():
    def update(state):
        state["log"]["loss"] += 1

    with pytest.raises(CannotMerge, match=r"'log\.loss' differs between the ranks and also changes"):
        state_of_dead({"log": {"loss": 1.0}}, {"log": {"loss": 2.0}}, update)


@pytest.mark.parametrize(
    ("earlier", "before", "after", "why"),
    [
        ((), 0.0, 0.7, "may have changed differently"),
        ((), 0, 512, "may have changed differently"),
        ((0.0, 0.0), 0.0, 0.7, "may have changed differently"),
        ((5.1, 4.9), 0.0, 0.7, "differs between the ranks in some steps"),
        ((3, 4), 0, 1, "differs between the ranks in some steps"),
        (({"n": 1}, {"n": 1}), {"n": 2}, {"n": 3, "best": 0.7}, "may have changed differently"),
        (([1], [1]), [1, 2], [1, 2, 3], None),
        ((), 0, 1, "may have changed differently"),
        ((2, 2), 2, 3, "may have changed differently"),
        ((), 6, 7, None),
        ((512, 512), 1024, 1536, None),
        ((5.1, 4.9), 0.0, 0.0, None),
    ],
)
def test_a_value_that_was_equal_before_the_update_needs_evidence_that_replicas_change_it_alike(
    earlier, before, after, why
):
    def require(alike=()):
        first, second, *others = ({"log": {"sum": each}} for each in (before, after, *earlier))
        require_evidence(first, second, others, alike, step=7)

    if why is None:
        require()
        return
    with pytest.raises(CannotMerge, match=f"'log.sum.*{why}"):
        require()
    if "may have" in why:
        require(alike={"log"})


def test_buffers_and_hyperparameters_of_the_next_step_are_undone():
    model = torch.nn.BatchNorm1d(2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    snapshot = Snapshots().take({"models": [model], "optimizer": optimizer})
    model(torch.randn(4, 2))
    optimizer.param_groups[0]["lr"] = 0.25
    assert rewound(snapshot.tree(), snapshot) == {"models": [model], "optimizer": optimizer}
    assert (model.running_mean.tolist(), int(model.num_batches_tracked)) == ([0, 0], 0)
    assert optimizer.param_groups[0]["lr"] == 0.5
