"""The cluster of a Bridge seed, with its job and the run of plain Bridge."""

import json
import shutil
import subprocess
from pathlib import Path

import msgspec

from ...stubcuda.machine import StubMachine
from .. import waiting
from ..cluster import HERE, SETTINGS, Cluster, GpuPopen
from ..history import Note, Point
from ..sandbox import ROOT
from .schedule import PLACES, SAVE_INTERVAL, STEPS, Variant
from .site import Site

PLAIN_PORT = 29500
"""The sandbox has a network of its own."""
KERNEL_US = 100
"""Long enough for the host to run ahead of the streams."""


class BridgePopen(GpuPopen):
    imports = (*GpuPopen.imports, "tests.nemesis.bridge.probe", "tests.nemesis.bridge.step_faults")


class BridgeCluster(Cluster):
    """Runs one training at a time. `variant` is that of the present one."""

    gpu_popen = BridgePopen
    variant = Variant()

    @property
    def home(self) -> Path:
        """The directory with `save` and the exports of the present training."""
        if self.variant.saves_to_scratch:
            return self.site.scratch.path / self._name
        return self.site.path / self._name

    @property
    def tensorboard_dir(self) -> Path:
        return self.site.path / self._name / "tb_logs"

    @property
    def _name(self) -> str:
        return f"training-{len(self.history.trainings) + 1}"

    def _make_storage(self, namespaces) -> None:
        site = self.site = Site(ROOT)
        self.run_dir = site.run_dir
        self.durable = site.scratch
        shutil.copy(HERE / self.setup.script, site.path / "trainer.py")
        (site.path / "corpus").write_text("tokens")
        (site.path / "orders").symlink_to(ROOT / "orders")

    def prepare(self, variant: Variant) -> None:
        """Get ready for the next training. No job may be running."""
        self.variant = variant
        (self.home / "save").mkdir(parents=True)
        if variant.apart != self.site.apart:
            self.site.apart = variant.apart
            for node in self.nodes:
                node.power_off()
                node.boot()

    def _make_gpus(self) -> StubMachine:
        """Return GPUs on which a missing wait between two streams gives wrong bits."""
        gpus = super()._make_gpus()
        gpus.kernel_us = KERNEL_US
        gpus.stream_seed = self.history.seed
        return gpus

    def _settings(self) -> dict:
        """Return the options of the manual's line for Slurm, with shorter timeouts."""
        timeouts = {name: value for name, value in SETTINGS.items() if name != "save-timeout"}  # it needs --save
        options = timeouts | {
            "framework": "megatron",
            "active-world-size": self.setup.world_size,
            "standby-interval": self.variant.standby_interval,
            "replication": self.variant.replication,
            "rank-section-timeouts": "setup=300",  # it also limits the wait at a moment
            "barrier-timeout": 120,
        }
        if self.variant.sets_replacement_timeout:
            options["replacement-timeout"] = 600
        return options

    def _program(self) -> list:
        options = {"save_interval": SAVE_INTERVAL, "async_save": True, "keeps_writer": self.setup.has_megatrons_writer}
        options["tensorboard_dir"] = str(self.tensorboard_dir)
        return ["--", *self._script(self.home, self._trace.path, self.variant, options)]

    def _script(self, home: Path, trace: Path, variant: Variant, options: dict) -> list:
        options = options | variant._asdict() | {"home": str(home), "trace": str(trace)}
        options["corpus"] = str(self.site.path / "corpus")
        options["layout"] = self.setup.layout
        return [self.popen.python, self.site.path / "trainer.py", json.dumps(options)]

    def aim_at(self, step: int, point: Point) -> None:
        """Let the ranks continue until they reach that point; see probe.py."""
        draft = Path("orders", "draft")
        draft.write_text(f"{step} {PLACES.index(point.value)}")
        draft.replace(draft.with_name("aim"))

    def release_ranks(self) -> None:
        self.aim_at(STEPS + 1, Point.BEGIN)

    def keep_evidence(self, folder: Path) -> None:
        super().keep_evidence(folder)
        for path in list(self.site.outputs.iterdir()):
            shutil.move(path, folder / f"agent-{path.name}")

    def clear_run_dir(self) -> None:
        for path in self.run_dir.files.iterdir():
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()

    def run_plain_bridge(self, home: Path) -> list[Note]:
        """Train without perdure, save every step, and return the notes that have bits."""
        self.release_ranks()
        trace = self.folder / "reference"
        output_path = self.folder / "reference.output"
        options = {"save_interval": 1, "async_save": False, "keeps_writer": False, "tensorboard_dir": None}
        command = self._script(home, trace, Variant(), options)
        env = self.env | {"PERDURE_NODE": "login", "WORLD_SIZE": str(self.setup.world_size), "GLOO_SOCKET_IFNAME": "lo"}
        env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(PLAIN_PORT)}
        env |= {"STUBCUDA_KERNEL_US": "0", "STUBCUDA_STREAM_SEED": "0"}  # the reference must not share a wrong order
        ranks = []
        with open(output_path, "wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            for rank in map(str, range(self.setup.world_size)):
                ranks.append(self.popen(command, env=env | {"RANK": rank, "LOCAL_RANK": rank}, **streams))
        assert all(rank.wait(waiting.DEADLINE_S) == 0 for rank in ranks), f"plain Bridge has failed; see {output_path}"
        notes = [msgspec.json.decode(line, type=Note) for line in trace.read_bytes().splitlines()]
        return [note for note in notes if note.bits]

    def read_saves(self, home: Path) -> dict[int, str]:
        return self._read({path.name.removeprefix("iter_"): path for path in home.glob("save/iter_???????")})

    def read_exports(self, home: Path) -> dict[int, str]:
        return self._read({path.name: path for path in home.glob("exports/*")})

    def read_plotted_steps(self) -> list[int]:
        printed = self._run([self.popen.python, HERE / "bridge" / "plots.py", self.tensorboard_dir])
        return msgspec.json.decode(printed, type=list[int])

    def _read(self, checkpoints: dict[str, Path]) -> dict[int, str]:
        arguments = [f"{int(number)}={path}" for number, path in checkpoints.items()]
        printed = self._run([self.popen.python, HERE / "bridge" / "reader.py", *arguments])
        return msgspec.json.decode(printed, type=dict[int, str])
