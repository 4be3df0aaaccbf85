"""Resumes the loaders of other libraries, and prints the outcomes as JSON. Its data goes to the working directory.

Each argument is a case such as "litdata fabric 2": a loader, its wrapper, and the number of workers.
"""

# ruff: noqa: E402

import gc
import json
import multiprocessing
import os
import pickle
import sys
import traceback
from types import ModuleType

os.environ["LITDATA_DISABLE_VERSION_CHECK"] = "1"
os.environ["HF_HUB_OFFLINE"] = "1"
for unused in ("streaming.vision", "streaming.text"):  # these need torchvision, and import slowly
    sys.modules[unused] = ModuleType(unused)

import accelerate
import datasets
import litdata
import streaming
import torch
import webdataset
from lightning.fabric import Fabric
from litdata.streaming import Cache
from torch.utils.data import DataLoader, IterableDataset, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

import perdure

SAMPLES = 16
EPOCHS = 3
RESUMES = (3, 6, 8, 12, 18)
"""After these events: twice within an epoch, after its last batch, within the next epoch, and between two epochs."""
multiprocessing.set_start_method("fork", force=True)  # only forks share the counts below
LOADS = multiprocessing.Array("i", SAMPLES)


def write_data():
    cache = Cache("lit", chunk_size=4)
    with streaming.MDSWriter(out="mds", columns={"id": "int"}) as mds:
        for index in range(SAMPLES):
            cache[index] = {"id": index}
            mds.write({"id": index})
    cache.done()
    cache.merge()
    with webdataset.ShardWriter("%d.tar", maxcount=SAMPLES // 2, verbose=0) as shards:
        for index in range(SAMPLES):
            shards.write({"__key__": str(index), "id": str(index)})


def collate(samples):
    indices = [int(sample["id"]) for sample in samples]
    with LOADS.get_lock():
        for index in indices:
            LOADS[index] += 1
    return torch.tensor(indices)


def augment(samples):
    return collate(samples) + torch.rand(()) / 2


class Cursor(IterableDataset):
    def __init__(self):
        self.taken = 0

    def __iter__(self):
        worker = get_worker_info()
        share = range(worker.id, SAMPLES, worker.num_workers) if worker else range(SAMPLES)
        for index in share[self.taken :]:
            self.taken += 1
            yield {"id": index}
        self.taken = 0

    def state_dict(self):
        return {"taken": self.taken}

    def load_state_dict(self, state):
        self.taken = state["taken"]


def hub():
    return datasets.Dataset.from_dict({"id": range(SAMPLES)}).to_iterable_dataset(num_shards=2)


def lit(seed=0):
    return litdata.StreamingDataset("lit", shuffle=True, seed=seed)


def mosaic():
    folder = f"mds{len(os.listdir())}"  # each of its datasets needs a directory of its own
    return streaming.StreamingDataset(remote="mds", local=folder, shuffle=True, batch_size=2)


def web():
    return webdataset.WebDataset("{0..1}.tar", shardshuffle=False).compose(webdataset.detshuffle(4, 4))


LOADERS = {
    "torchdata": (StatefulDataLoader, Cursor),
    "indexed": (StatefulDataLoader, lambda: [{"id": index} for index in range(SAMPLES)]),
    "litdata": (litdata.StreamingDataLoader, lit),
    "combined": (litdata.StreamingDataLoader, lambda: litdata.CombinedStreamingDataset([lit(1), lit(2)])),
    "mosaic": (streaming.StreamingDataLoader, mosaic),
    "webdataset": (DataLoader, web),
    "hub": (StatefulDataLoader, hub),
    "hub-plain": (DataLoader, hub),
    "hub-shuffled": (StatefulDataLoader, lambda: hub().shuffle(seed=0, buffer_size=4)),
}


def build(name, wrapper, workers, *options):
    torch.manual_seed(0)
    kind, dataset = LOADERS[name]
    loader = kind(
        dataset(),
        batch_size=2,
        num_workers=int(workers),
        collate_fn=augment if "augmented" in options else collate,
        persistent_workers="persistent" in options,
        **({"shuffle": True} if name == "indexed" else {}),
    )
    if wrapper == "fabric":
        return Fabric(accelerator="cpu").setup_dataloaders(loader)
    if wrapper == "accelerate":
        config = accelerate.DataLoaderConfiguration(
            use_stateful_dataloader=kind is StatefulDataLoader, dispatch_batches="dispatched" in options
        )
        return accelerate.Accelerator(cpu=True, dataloader_config=config).prepare(loader)
    return loader


def train(loader, first_epoch=0):
    for _ in range(first_epoch, EPOCHS):
        for batch in loader:
            yield batch.tolist(), torch.rand(()).item()
        yield "end"


def outcome(case):
    expected = list(train(build(*case)))
    loader = perdure.ResumableLoader(build(*case))
    if "released" in case:  # until its first resume, it saves what releases up to 0.4.0 have saved
        loader._reader._lazy = None
    events = train(loader)
    LOADS[:] = [0] * SAMPLES
    for number, event in enumerate(expected, 1):
        found = next(events, None)
        if found != event:
            return f"event {number} is {found} instead of {event}"
        if number == RESUMES[1] + 1:
            loads_of_first = LOADS[int(expected[0][0][0])]
        if number in RESUMES:
            position, random = pickle.loads(pickle.dumps((loader.state_dict(), torch.get_rng_state())))
            events.close()
            loader.close()
            loader = perdure.ResumableLoader(build(*case))
            loader.load_state_dict(position)
            torch.set_rng_state(random)
            events = train(loader, loader.epoch)
    return "seeks" if loads_of_first == 1 else "reads again"


if __name__ == "__main__":
    write_data()
    gc.freeze()  # makes the forks cheaper
    outcomes = {}
    for case in sys.argv[1:]:
        try:
            outcomes[case] = outcome(case.split())
        except Exception:
            outcomes[case] = traceback.format_exc(-3)
    print(json.dumps(outcomes), flush=True)
