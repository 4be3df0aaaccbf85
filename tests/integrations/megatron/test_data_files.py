"""The files that Megatron derives from a data set appear whole, or not at all."""

import errno
import json
import os
import pickle
import sys
from types import ModuleType

import numpy as np
import pytest

from perdure.integrations.megatron import data_files
from perdure.protocol.patching.patches import Patches

from ...mentions import Mentions
from .jobs import DEADLINE_S, logged, options, resumed_from

FULL = OSError(errno.EDQUOT, "Disk quota exceeded")


@pytest.fixture
def patched(monkeypatch):
    """Return a function that patches a stand-in for one of Megatron's modules, which has the given names."""

    def patch(name, **names):
        module = ModuleType(name)
        vars(module).update(names)
        monkeypatch.setitem(sys.modules, name, module)
        data_files.write_data_files_whole(patches)
        return module

    with Patches() as patches:
        yield patch


class Unwritable:
    def __reduce__(self):
        raise FULL


@pytest.mark.parametrize(("module", "name"), data_files.NUMPY_USERS.items())
def test_an_index_that_fails_leaves_no_file(patched, tmp_path, module, name):
    numpy = getattr(patched(module, **{name: np}), name)
    with pytest.raises(OSError, match="quota"):
        numpy.save(str(tmp_path / "index.npy"), numpy.array([Unwritable()]), allow_pickle=True)
    assert os.listdir(tmp_path) == []
    numpy.save(str(tmp_path / "index"), numpy.arange(3))
    assert os.listdir(tmp_path) == ["index.npy"]
    assert np.load(tmp_path / "index.npy").tolist() == [0, 1, 2]


def test_two_writers_of_one_file_both_succeed(tmp_path):
    with data_files.staged(tmp_path / "index") as slow:
        slow.write_text("half")
        with data_files.staged(tmp_path / "index") as fast:
            fast.write_text("whole")
    assert os.listdir(tmp_path) == ["index"]
    assert (tmp_path / "index").read_text() == "whole"


def test_a_link_stays_and_a_missing_input_is_an_error(tmp_path):
    (tmp_path / "link").symlink_to("target")
    with data_files.staged(tmp_path / "link") as file:
        file.write_text("whole")
    assert (tmp_path / "target").read_text() == "whole"
    with pytest.raises(FileNotFoundError), data_files.staged(tmp_path / "link"):
        (tmp_path / "input").read_text()


def test_packed_data_appears_only_with_its_metadata(patched, tmp_path):
    def pack(input_path, output_path, output_metadata_path):
        output_path.write_text("rows")
        with output_metadata_path.open(mode="r") as file:
            entries = json.load(file)
        with output_metadata_path.open(mode="w") as file:
            if input_path == "too much":
                raise FULL
            json.dump([*entries, input_path], file)

    pack = patched(data_files.PACKER, prepare_gpt_sft_packed_data=pack).prepare_gpt_sft_packed_data
    metadata = tmp_path / "metadata.json"
    metadata.write_text('["training"]')
    with pytest.raises(OSError, match="quota"):
        pack("too much", tmp_path / "packed.parquet", metadata)
    assert os.listdir(tmp_path) == ["metadata.json"]
    pack("validation", output_path=tmp_path / "packed.parquet", output_metadata_path=metadata)
    assert json.loads(metadata.read_text()) == ["training", "validation"]
    assert (tmp_path / "packed.parquet").read_text() == "rows"


@pytest.mark.parametrize(("info", "exists"), [(b"", False), (pickle.dumps({})[:-1], False), (pickle.dumps({}), True)])
def test_a_line_index_with_a_short_info_file_is_built_again(patched, tmp_path, info, exists):
    module = patched(data_files.LINE_INDEX, _index_file_exists=lambda prefix: True)
    (tmp_path / "training.jsonl.idx.info").write_bytes(info)
    assert module._index_file_exists(str(tmp_path / "training.jsonl.idx")) is exists


@pytest.mark.fault
@pytest.mark.xdist_group("bridge")
@pytest.mark.parametrize("old", [False, pytest.param("0.6", marks=pytest.mark.release)])
def test_a_job_builds_its_index_again_after_a_kill_in_its_write(pretrain, old):
    given = options("dp", train={"train_iters": 5000, "exit_interval": 1}, dataset={"path_to_cache": "cache"})
    job = pretrain(given, script="data_files_job.py", nproc=1, old=old)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert logged(job, "fault")[-1] == Mentions("SIGXFSZ")
    assert resumed_from(job) == [0]
    assert "Bridge's files are whole" in job.output()
    assert not list(job.home.rglob("*.unfinished"))
