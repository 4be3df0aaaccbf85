"""The CRCs in the output of `torch.save`, and the list of records in DCP's `.metadata`."""

import errno
import io
import os
import pickle

import pytest
import torch
import torch.distributed.checkpoint as dcp

from perdure.checkpoint_io.format import torch_records
from perdure.checkpoint_io.format.names import DCP_METADATA
from perdure.checkpoint_io.format.sidecar import BadFormat
from perdure.checkpoint_io.format.torch_records import Crcs, Record, compare_crcs, open_record, records_by_file
from perdure.checkpoint_io.state.framing import frame

TENSOR = torch.arange(1.0, 65.0)


@pytest.fixture(params=["in memory", "in blocks"], autouse=True)
def reading(request, monkeypatch):
    if request.param == "in blocks":
        monkeypatch.setattr(torch_records, "IN_MEMORY", 0)
        monkeypatch.setattr(torch_records, "BLOCK", 100)


def saved(**options):
    file = io.BytesIO()
    torch.save(TENSOR, file, **options)
    return file.getvalue()


def compared(content):
    """Compare a record that has two intact neighbors."""
    before = saved()
    file = before + content + before
    return compare_crcs(open_record(lambda nbytes, at: file[at : at + nbytes], Record(len(before), len(content))))


def test_no_changed_byte_changes_a_tensor_unnoticed():
    content = saved()
    assert compared(content) is Crcs.MATCH
    for at in range(len(content)):
        damaged = bytearray(content)
        damaged[at] ^= 1 << at % 8
        if compared(bytes(damaged)) is Crcs.DIFFER:
            continue
        try:
            loaded = torch.load(io.BytesIO(damaged))
        except (RuntimeError, UnicodeDecodeError):  # torch's message may contain bytes of the archive
            continue
        assert torch.equal(loaded, TENSOR), at


def test_zeros_at_either_end_and_a_lost_end_are_damage():
    content = saved()
    for count in (4, 18, 400, len(content)):
        assert compared(bytes(count) + content[count:]) is Crcs.DIFFER
    for count in (22, 400):
        assert compared(content[:-count] + bytes(count)) is Crcs.DIFFER
        assert compared(content[:-count]) is Crcs.DIFFER


def test_an_archive_inside_a_value_does_not_pass_for_the_record():
    file = io.BytesIO()
    torch.save(torch.frombuffer(bytearray(saved()), dtype=torch.uint8), file)
    assert compared(file.getvalue()[:-400] + bytes(400)) is Crcs.DIFFER


def test_a_record_without_crcs_is_not_damaged():
    assert compared(saved(_use_new_zipfile_serialization=False)) is Crcs.ABSENT
    with torch.utils.serialization.config.patch({"save.compute_crc32": False}):
        assert compared(saved()) is Crcs.ABSENT
    perdures = frame(TENSOR.dtype, tuple(TENSOR.shape))
    assert compared(perdures.head + TENSOR.numpy().tobytes() + perdures.tail) is not Crcs.DIFFER


def test_an_error_of_the_storage_is_no_damage():
    content = saved()

    def read_at(nbytes, at):
        if at + nbytes > 2:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return content[at : at + nbytes]

    with pytest.raises(OSError, match="Stale"):
        compare_crcs(open_record(read_at, Record(0, len(content))))


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_the_records_are_those_that_torch_lists(tmp_path):
    dcp.save({"weight": TENSOR, "nested": {"step": 3}}, checkpoint_id=tmp_path, no_dist=True)
    places = dcp.FileSystemReader(tmp_path).read_metadata().storage_data.values()
    assert records_by_file(tmp_path) == {"__0_0.distcp": [(place.offset, place.length) for place in places]}


def test_the_list_is_read_without_running_its_code(tmp_path):
    class Code:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "ran"),)

    (tmp_path / DCP_METADATA).write_bytes(pickle.dumps(Code()))
    with pytest.raises(BadFormat, match=DCP_METADATA):
        records_by_file(tmp_path)
    assert not (tmp_path / "ran").exists()
