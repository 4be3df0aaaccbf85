"""The data set of the scripts in this directory, whose loaders have workers."""

import torch


class Rows(torch.utils.data.Dataset):
    """With two ranks and batches of two, an epoch has eight steps."""

    def __len__(self):
        return 32

    def __getitem__(self, index):
        assert torch.utils.data.get_worker_info() is not None
        return {"x": index / 32 + torch.rand(4)}


def layers():
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
