"""URLs are distinguished from paths."""

from pathlib import Path

import pytest

from perdure.protocol.host.urls import local_path


@pytest.mark.parametrize("kind", [str, Path])
@pytest.mark.parametrize("url", ["s3://b", "S3A://b/run", "gs://b/run", "file:///tmp/x", "simplecache::s3://b/run"])
def test_a_url_is_refused(url, kind):
    with pytest.raises(ValueError, match=r"^checkpoint_id '.+' is a URL"):
        local_path(kind(url), "checkpoint_id")


@pytest.mark.parametrize("path", ["run", "lr:0.1/step", "run-12:30:00/a", "/data/s3:/bucket", "./s3:/bucket"])
def test_a_path_with_a_colon_is_accepted(path):
    assert local_path(path, "checkpoint_id") == Path(path)
