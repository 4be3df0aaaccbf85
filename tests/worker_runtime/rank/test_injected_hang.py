"""An injected hang does not begin inside a save, where only the long timeout of `checkpointing` would detect it."""

from perdure.protocol.control.chaos import ChaosKind, PlannedFault
from perdure.protocol.messages.agent_rank import InjectInRank, Raised

from ..harness import trainer

SCRIPT = """
    import time, perdure
    from perdure.worker_runtime.rank.commands import chaos
    from perdure.worker_runtime.rank.link import agent_link

    attempts, has_saved = [], []

    def is_due(*arguments):
        attempts.append(True)
        return chaos.is_due(*arguments)

    def spin():
        raise ValueError(f"has saved: {bool(has_saved)}")

    agent_link.is_due = is_due
    chaos._spin = spin

    @perdure.resilient
    def train(round):
        with round.section("checkpointing"):
            round.ping(1)
            while len(attempts) < 5:
                time.sleep(0.01)
            has_saved.append(True)
        while True:
            time.sleep(0.01)

    train()
"""


def test_a_hang_waits_for_the_end_of_a_save():
    with trainer(SCRIPT) as rank:
        rank.start()
        rank.wait_page(1)
        rank.send(InjectInRank(PlannedFault(1, ChaosKind.ENDLESS_LOOP)))
        assert "has saved: True" in rank.expect(Raised).fault.message
