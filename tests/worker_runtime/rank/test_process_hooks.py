"""`current_round`, `register_reset`, `Round.log` and `Round.settings`: the hooks of framework adapters."""

from perdure.protocol.messages.agent_rank import Finish, Raised, Ready, Returned

from ..harness import trainer


def test_resets_run_once_between_rounds_and_between_functions():
    source = """
    def reset():
        print("reset", perdure.current_round())

    @perdure.resilient(finalize=[lambda: print("finalize")])
    def train(round):
        assert perdure.register_reset(reset) is reset
        print(round.index, perdure.current_round() is round, round.supervised, round.settings.soft_timeout, flush=True)
        if os.fork() == 0:
            os._exit(perdure.current_round() is not None)
        assert os.wait()[1] == 0
        if round.index == 0:
            round.log("about to fail", "warning")
            raise ValueError("once")

    print(perdure.current_round())
    train()
    train()
    """
    with trainer(source) as rank:
        rank.start()
        rank.expect(Raised)
        rank.start(1)
        rank.expect(Returned)
        rank.send(Finish(0, "done"))
        rank.start(2)
        rank.expect(Returned)
        code, out, _ = rank.finish()
    rounds = [f"{index} True True inf" for index in range(3)]
    assert out.splitlines() == ["None", rounds[0], "reset None", "finalize", rounds[1], "reset None", rounds[2]]
    assert code == 0
    assert [(note.level, note.text) for note in rank.notes] == [("warning", "about to fail")]


def test_a_process_whose_reset_fails_takes_no_further_round():
    source = """
    @perdure.register_reset
    def forget_groups():
        raise KeyError("stale")

    perdure.resilient(lambda round: 1 / 0)()
    """
    with trainer(source) as rank:
        rank.start()
        rank.expect(Raised)
        assert "forget_groups failed: KeyError" in rank.expect(Ready).fault.message
        assert rank.end()[0] == 1
