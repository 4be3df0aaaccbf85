"""URLs are distinguished from paths."""

from pathlib import Path

import pytest

from perdure.protocol.host.text import excerpt
from perdure.protocol.host.urls import local_path, store_url


@pytest.mark.parametrize("kind", [str, Path])
@pytest.mark.parametrize("url", ["s3://b", "S3A://b/run", "gs://b/run", "file:///tmp/x", "simplecache::s3://b/run"])
def test_a_url_is_refused(url, kind):
    with pytest.raises(ValueError, match=r"^checkpoint_id '.+' is a URL"):
        local_path(kind(url), "checkpoint_id")


@pytest.mark.parametrize("path", ["run", "lr:0.1/step", "run-12:30:00/a", "/data/s3:/bucket", "./s3:/bucket"])
def test_a_path_with_a_colon_is_accepted(path):
    assert local_path(path, "checkpoint_id") == Path(path)


@pytest.mark.parametrize("given", ["s3://bucket/a/b", "S3://bucket//a/b/", Path("s3://bucket/a/b")])
def test_a_store_has_one_spelling(given):
    assert store_url(given) == "s3://bucket/a/b"


@pytest.mark.parametrize(
    "url",
    ["s3://", "s3:///run", "gs://b/../run", "s3://id:s3cret@b/run", "s3://id:a/s3cret@b/run", "az://c/run?sig=s3cret"],
)
def test_an_invalid_store_is_refused_without_its_credentials(url):
    with pytest.raises(ValueError, match="a URL must") as raised:
        store_url(url)
    assert "s3cret" not in f"{raised.value} {excerpt(f'--save {url}')}"
