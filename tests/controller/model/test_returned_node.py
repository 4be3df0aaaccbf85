"""A node that was given up early is blamed only until it returns."""

from perdure.controller.core.state.events import AbortIgnored

from ..synthetic_history import Past


def test_neither_the_advice_nor_a_requeue_avoids_a_node_that_has_returned(tmp_path):
    past = Past(tmp_path, active_world_size=2)
    past.opened(expected=3)
    for agent in ("n0", "n1", "n2"):
        past.attached(agent, slots=1)
    past.entered(0, 0)
    past.entered(0, 0, agent="n1")
    past.failed(0, 0, peer_error=True)
    past.gathered(0, 0)
    past.write(AbortIgnored(("n1",), 12.0), 12.0)
    past.entered(1, 0)
    past.entered(1, 0, agent="n2")
    assert past.model().incidents[0].remedy.blames_node
    past.attached("n1", slots=1)
    assert not past.model().incidents[0].remedy.blames_node
