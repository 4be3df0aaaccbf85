"""What an agent logs about a controller that it cannot reach."""

from unittest.mock import Mock

from perdure.protocol.settings import Settings
from perdure.worker_runtime.agent.given_address import GivenAddress


def test_the_network_is_suspected_only_until_a_controller_has_answered():
    given = GivenAddress("job", "tcp://first:29400", None, Settings(network_interface="ib0"))
    assert "first:29400" in given.describe_unreachable()
    assert "ib0" in given.describe_unreachable()
    given.welcomed(Mock())
    assert "ib0" not in given.describe_unreachable()
    assert "run directory" in given.describe_unreachable()
