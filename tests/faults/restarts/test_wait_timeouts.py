"""A rank times out in a collective that torch does not know."""


def test_a_timeout_in_deepep_blames_the_rank_that_hangs(launch):
    job = launch(
        """
        def fault(round, step):
            if (round.index, round.rank, step) == (0, 1, 5):
                set_flag("hangs")
                while True:
                    time.sleep(0.05)
            if (round.index, round.rank, step) == (0, 0, 5):
                wait_flag("hangs")
                raise RuntimeError("DeepEP error: timeout (dispatch CPU)")
        run(fault)
        """
    )
    job.wait_round(1)
    assert job.finish() == 0
    recovered = job.wait_log("recovered")
    assert (recovered["rank"], recovered["kind"], recovered["faults"]) == (1, "soft_hang", 1)
    assert "DeepEP" in job.wait_log("hang")["text"]
