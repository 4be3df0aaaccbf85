"""A new attempt with another run directory waits for the claims of the attempt before it."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from perdure.checkpoint_io.directory import claim
from perdure.checkpoint_io.directory.claim import DirectoryClaim, DirectoryInUse
from perdure.protocol.checkpoints import JobIdentity
from perdure.protocol.host.process_id import this_process


def test_only_an_attempt_of_the_same_series_waits_for_a_live_claim(tmp_path, monkeypatch):
    def claim_of(token, series):
        return DirectoryClaim(tmp_path, JobIdentity(token, "job", "/run", series), this_process())

    monkeypatch.setattr(claim, "PATIENCE_S", 0.0)
    old, new = claim_of("a", "ours"), claim_of("b", "ours")
    old.hold()
    with pytest.raises(DirectoryInUse):
        claim_of("c", "theirs").hold()
    retries = threading.Event()
    monkeypatch.setattr(claim, "jitter", lambda *_: retries.set() or 0.01)
    with ThreadPoolExecutor() as pool:
        held = pool.submit(new.hold)
        assert retries.wait(30)
        assert not held.done()
        old.release()
        held.result(30)
    new.release()
