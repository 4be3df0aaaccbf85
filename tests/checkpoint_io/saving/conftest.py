"""A fixture for torch's thread count, which selects the copy method."""

from collections.abc import Iterator

import pytest
import torch


@pytest.fixture(params=[1, 2])
def torch_threads(request: pytest.FixtureRequest) -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(request.param)
    yield
    torch.set_num_threads(before)
