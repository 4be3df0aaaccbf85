"""A hot spare's LOCAL_RANK is beyond the devices that the script has given to Lightning."""

from types import SimpleNamespace

import pytest
import torch

from perdure.integrations.lightning.devices import _root_device


def device_of(local_rank, indices):
    strategy = SimpleNamespace(parallel_devices=[torch.device("cuda", index) for index in indices])
    strategy.local_rank = local_rank
    return _root_device(lambda strategy: strategy.parallel_devices[local_rank], strategy)


def test_a_spare_uses_its_own_gpu_unless_the_script_has_listed_others():
    assert device_of(2, [0, 1]) == torch.device("cuda", 2)
    assert device_of(1, [4, 6]) == torch.device("cuda", 6)
    with pytest.raises(ValueError, match=r"devices=\[4, 6\] has no device for the hot spare with LOCAL_RANK=2"):
        device_of(2, [4, 6])
