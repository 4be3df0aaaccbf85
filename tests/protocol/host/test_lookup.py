"""A reader that polls for a file gets past the failed lookup that an NFS client has cached."""

import builtins
import os
from pathlib import Path

import pytest

from perdure.protocol.host.process_id import this_process
from perdure.protocol.run_files.endpoint import Endpoint


@pytest.mark.parametrize("name", ["endpoint.json", "runs/job/endpoint.json"])
def test_the_endpoint_is_found_although_an_earlier_lookup_failed(tmp_path, monkeypatch, name):
    """Models nfs(5): a failed lookup is cached until the directory in which it failed is opened."""
    path, endpoint = tmp_path / name, Endpoint("job", 1, 1, "tcp://127.0.0.1:1", this_process())
    path.parent.mkdir(parents=True, exist_ok=True)
    endpoint.publish(path)
    stale = {tmp_path}

    def cached(real):
        def call(target, *args, **kwargs):
            if stale.intersection(Path(target).parents):
                raise FileNotFoundError(target)
            stale.discard(Path(target))
            return real(target, *args, **kwargs)

        return call

    with monkeypatch.context() as patch:
        patch.setattr(builtins, "open", cached(builtins.open))
        patch.setattr(os, "open", cached(os.open))
        found = [Endpoint.read(path), Endpoint.read(path)]
    assert found == [None, endpoint]
