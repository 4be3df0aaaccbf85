"""tiny_bridge.py with the real Energon behind Bridge's own wrapper, with workers, a shuffle buffer and packing.

energon: the directory with Energon and its dependencies
faults: also `kill_in_loader_save`, which strikes while Bridge waits for the loader's state
"""

import dataclasses
import faulthandler
import json
import os
import signal
import sys

import perdure.megatron  # noqa: F401  (the launcher looks for this import)
from perdure.tests.integrations.megatron import bridge_imports, tiny_bridge
from perdure.tests.integrations.megatron.energon_data import LENGTH, Encoder, bridges, shards

# isort: split
from megatron.bridge.data.base import DatasetProvider

GIVEN = json.loads(sys.argv[1])
del GIVEN["energon"]
WORKERS = 3
"""A step has fewer microbatches, so some workers have not delivered when the first step after a resume ends."""
usual_recipe = tiny_bridge.recipe


def new_loader(pg_collection=None):
    options = {"micro_batch_size": 2, "num_workers": WORKERS, "shuffle_buffer_size": 20, "packing_buffer_size": 7}
    module = bridges.EnergonMultiModalDataModule(
        shards(), None, task_encoder=Encoder(), pg_collection=pg_collection, **options
    )
    return module.train_dataloader()


@dataclasses.dataclass(kw_only=True)
class Provider(DatasetProvider):
    seq_length: int = LENGTH
    dataloader_type: str = "external"
    skip_getting_attention_mask_from_dataset: bool = False
    hides_state: bool = False
    """Give Bridge a generator of the script's own."""

    def build_datasets(self, context):
        loader = new_loader(context.pg_collection)
        if self.hides_state:
            return (batch for batch in loader), None, None
        return iter(loader), None, None  # as the builder of Bridge 0.6 and the providers of FLUX do


def recipe():
    config = usual_recipe()
    config.dataset = Provider()
    config.train.micro_batch_size = config.train.global_batch_size = 2
    config.validation.eval_iters = 0
    return config


class LoaderFaults(tiny_bridge.Faults):
    """Runs beside the usual `Faults`."""

    on_train_start = on_train_end = bridge_imports.nothing

    def on_train_step_start(self, context):
        step = context.state.train_state.step + 1
        if self.is_due("kill_in_loader_save", step):

            def die(loader):
                tiny_bridge.wait_for_local_save(step)
                os.kill(os.getpid(), signal.SIGKILL)

            bridges.EnergonDataloader.save_state = die


def report_states(corrects):
    """Print whether a state from each batch after a restore continues with the right batches."""
    from perdure.integrations.megatron.energon import correct_early_states
    from perdure.protocol.patching.patches import Patches

    def take(loader, count):
        return [next(loader)["tokens"].tolist() for _ in range(count)]

    def restored(state):
        loader = new_loader()
        loader.restore_state(state)
        return loader

    with Patches() as patches:
        if corrects:
            correct_early_states(patches)
        first = new_loader()
        take(first, 10)
        second = restored(first.save_state())
        expected = take(first, 2 * WORKERS)
        results = []
        for count in range(1, WORKERS + 1):
            take(second, 1)
            results.append(take(restored(second.save_state()), WORKERS) == expected[count : count + WORKERS])
    print(f"corrected={corrects}: {results}", flush=True)


if __name__ == "__main__":
    if GIVEN.get("reports_states"):
        faulthandler.dump_traceback_later(200)  # Energon waits for its workers without a deadline
        report_states(corrects=False)
        report_states(corrects=True)
    else:
        tiny_bridge.recipe = recipe
        tiny_bridge.main(GIVEN | {"reports_batches": True}, [LoaderFaults(GIVEN["faults"])])
