"""The settings that Megatron takes over from the launcher."""

from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.settings import _adopt_launchers_settings
from perdure.protocol.settings import Settings


def test_a_bucket_is_refused_before_it_reaches_megatron():
    checkpoint = SimpleNamespace(save="/own", load=None)
    with pytest.raises(ValueError, match="need a directory"):
        _adopt_launchers_settings({"checkpoint": checkpoint}, SimpleNamespace(settings=Settings(save="s3://b/run")))
    assert (checkpoint.save, checkpoint.load) == ("/own", None)
