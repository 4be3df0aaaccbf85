"""`ProgressMonitor`: what the agent sees of sections that are opened and closed by calls."""

from perdure.protocol.messages.agent_rank import Returned
from perdure.worker_runtime.shared.beat_page import W_IN_SECTIONS

from ..harness import trainer


def test_sections_overlap_and_end_with_their_round():
    source = """
    monitor = perdure.ProgressMonitor()

    @perdure.resilient
    def train(round):
        if round.index:
            monitor.end_section("step")
            for call, name in ((monitor.end_section, "step"), (monitor.begin_section, "stpe")):
                try:
                    call(name)
                except ValueError as error:
                    print(type(error).__name__)
            print(monitor.status().sections_completed, monitor.status().section_timeouts["step"])
            return
        monitor.begin_section("setup")
        monitor.begin_section("step")
        monitor.end_section("setup")
        round.ping(1)
        time.sleep(300)

    train()
    """
    with trainer(source) as rank:
        rank.start()
        rank.wait_page(1)
        assert [section.name for section in rank.page.read().sections] == ["step"]
        assert rank.page.words[W_IN_SECTIONS] > 0, "straggler reports include the time in setup"
        ready = rank.interrupt()
        rank.enter(1, port=ready.port)
        rank.receive()
        rank.expect(Returned)
        assert rank.page.read().sections == ()
        _, out, _ = rank.finish()
    assert out.splitlines() == ["ValueError", "UnknownSection", "{'setup': 1, 'step': 0, 'checkpointing': 0} 180.0"]
