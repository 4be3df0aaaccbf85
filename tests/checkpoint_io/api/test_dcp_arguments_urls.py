"""The functions that replace torch.distributed.checkpoint's refuse URLs of anything but object stores."""

from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint import FileSystemReader, FileSystemWriter

from perdure.checkpoint_io import async_save, load, read_back, save

CALLS = {
    "save": lambda state, url: save(state, checkpoint_id=url),
    "async_save": lambda state, url: async_save(state, checkpoint_id=url),
    "storage_writer": lambda state, url: save(state, storage_writer=FileSystemWriter(url)),
    "load": lambda state, url: load(state, checkpoint_id=url),
    "storage_reader": lambda state, url: load(state, storage_reader=FileSystemReader(url)),
    "load a path": lambda state, url: load(url, state),
    "read_back": lambda state, url: read_back(url),
}


@pytest.mark.parametrize("url", ["hdfs://host/run", Path("file:///run")])
@pytest.mark.parametrize("call", CALLS)
def test_a_url_is_refused(call, url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="is a URL"):
        CALLS[call]({"w": torch.zeros(2)}, url)
    assert list(tmp_path.iterdir()) == []
