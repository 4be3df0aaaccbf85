"""What happens if an entry's `state_dict` cannot be called, or fails."""

import struct
from types import SimpleNamespace

import pytest
import torch

from perdure import UnsavableState, exact_state
from perdure.checkpoint_io.state.statefuls import unwrapped
from perdure.worker_runtime.rank.rescue.snapshot import Snapshots


class Failing(SimpleNamespace):
    def state_dict(self):
        if self.error:
            raise self.error
        return {}

    def load_state_dict(self, state):
        pass


class Shards(Failing, torch.utils.data.Dataset):
    def state_dict(self, samples):
        pytest.fail("only its loader calls this")


def test_a_state_dict_that_needs_arguments_is_not_called():
    wrapper = SimpleNamespace(dataset=Shards(), loader=Failing(error=None), passes=2)
    assert unwrapped({"state": {"data": wrapper}})["state"]["data"]["passes"] == 2


class Decoder:
    header = None

    def __getstate__(self):
        return {}


class Stream(Shards, torch.utils.data.IterableDataset):
    def __iter__(self):
        self.decoder.header = struct.Struct("i")
        yield 0


def test_what_a_stream_opens_is_no_lost_change_if_the_state_has_its_loaders_wrapper(recwarn):
    stream = Stream(decoder=Decoder())
    state = exact_state(state={"data": SimpleNamespace(dataset=stream, loader=Failing(error=None))})
    list(stream)
    unwrapped(state)
    assert [str(warning.message) for warning in recwarn if "header" in str(warning.message)] == []


@pytest.mark.parametrize("kind", [KeyError, RuntimeError, NotImplementedError])
def test_only_the_first_collection_refuses_an_entry(kind):
    entry, snapshots = Failing(error=kind()), Snapshots(is_new_training=True)
    state = {"state": {"data": SimpleNamespace(inner=entry)}}
    with pytest.raises(UnsavableState, match=r"state\.data\.inner"):
        snapshots.take(state)
    entry.error = None
    snapshots.take(state)
    entry.error = kind()
    for collect in (snapshots.take, Snapshots().take, unwrapped):
        with pytest.raises(kind, match=r"state\.data\.inner"):
            collect(state)


@pytest.mark.parametrize("kind", [torch.OutOfMemoryError, torch.distributed.DistError, OSError, KeyboardInterrupt])
def test_a_transient_error_stays_a_fault(kind):
    with pytest.raises(kind):
        Snapshots(is_new_training=True).take({"entry": Failing(error=kind())})


def test_an_error_of_native_code_stays_a_fault():
    with pytest.raises(RuntimeError, match="allocate"):
        Snapshots(is_new_training=True).take({"entry": Failing(state_dict=lambda: torch.empty(1 << 58))})
