"""The stored cache of a source analysis is still used."""

import sys
from pathlib import Path

from perdure.protocol.host.source_cache import SourceCache


def test_format_1_gives_its_result_without_an_analysis(tmp_path, monkeypatch):
    path = tmp_path / "source-cache" / "count"
    path.parent.mkdir()
    path.touch(0o600)
    path.write_bytes(Path(__file__).with_name("source-cache-1.bin").read_bytes())
    monkeypatch.setenv("PERDURE_RUN_DIR", str(tmp_path))
    monkeypatch.setattr("perdure.protocol.host.source_cache.STORAGE_S", 60.0)
    monkeypatch.setattr(sys.implementation, "cache_tag", "cpython-311")
    assert SourceCache("count", lambda tree: -1, int).get("a = 1; b = 2") == 2
