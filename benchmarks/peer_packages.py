"""Installs the systems that perdure is compared with, each into a directory of its own under `build/peers`.

They stay out of the project's environment, whose tests need other versions, and they use its torch.
Run this file to install all of them. With `BENCHMARK_PEERS=installed`, the benchmarks that call `activate` use the
environment's own version instead. That tests a script, but gives no figures to publish.
"""

import compileall
import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1] / "build" / "peers"


class Package(NamedTuple):
    """A peer's distribution.

    dependencies: what it imports besides torch and the project's other dependencies.
    pip_options: options that select its wheel.
    """

    name: str
    version: str
    dependencies: tuple[str, ...] = ()
    pip_options: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.name} {self.version}"

    @property
    def directory(self) -> Path:
        return ROOT / f"{self.name}-{self.version}"

    def install(self) -> None:
        """Install the package unless it is there. An interrupted installation does not count as one."""
        if self.directory.exists():
            return
        unfinished = ROOT / f"{self.name}.installing"
        shutil.rmtree(unfinished, ignore_errors=True)
        pip = [sys.executable, "-m", "pip", "install", "--quiet", f"--target={unfinished}"]
        subprocess.run([*pip, "--no-deps", *self.pip_options, f"{self.name}=={self.version}"], check=True)
        if self.dependencies:
            subprocess.run([*pip, "--no-warn-conflicts", *self.dependencies], check=True)
        unfinished.rename(self.directory)

    def activate(self) -> None:
        """Make this process and its children import the package from here. Exit if it is not installed."""
        if os.environ.get("BENCHMARK_PEERS") == "installed":
            return
        if not self.directory.exists():
            sys.exit(f"{self} is not in {ROOT}: run {Path(__file__).resolve()} to install it")
        sys.path.insert(0, str(self.directory))
        os.environ["PYTHONPATH"] = python_path(self.directory)


class Revision(NamedTuple):
    """perdure itself at a git revision."""

    name: str

    @property
    def directory(self) -> Path:
        """Named `site-packages`, because perdure preloads only the modules of installed packages."""
        return ROOT.parent / "revisions" / self.name / "site-packages"

    def install(self) -> None:
        """Export and compile the revision unless it is there. An interrupted export does not count as one."""
        if self.directory.exists():
            return
        unfinished = self.directory.with_name("exporting")
        shutil.rmtree(unfinished, ignore_errors=True)
        export = ["git", "archive", "--prefix=perdure/", self.name, "--", ".", ":!tests", ":!benchmarks"]
        archive = subprocess.run(export, cwd=ROOT.parents[1], stdout=subprocess.PIPE, check=True).stdout
        unfinished.mkdir(parents=True)
        subprocess.run(["tar", "-x"], cwd=unfinished, input=archive, check=True)
        for path in list(unfinished.glob("perdure/api/*")):
            path.rename(unfinished / "perdure" / path.name)
        compileall.compile_dir(unfinished, quiet=1)
        unfinished.rename(self.directory)


NVRX = Package(
    "nvidia-resiliency-ext",
    "0.7.0",
    ("httpx", "fastapi", "pydantic-settings", "slowapi", "uvicorn"),
    # The wheels need glibc 2.39 only for a CUDA profiling module, which no benchmark imports.
    ("--only-binary=:all:", f"--platform=manylinux_2_39_{platform.machine()}", "--python-version=3.12"),
)
TORCHFT = Package(
    "torchft",
    "0.2.0",
    # torchft cannot be imported with later versions.
    tuple(f"opentelemetry-{part}==1.39.1" for part in ("api", "sdk", "exporter-otlp-proto-http")),
)
LM_RESILIENCY = Package("lm-resiliency", "0.2.0")


def python_path(*directories: Path) -> str:
    """Return the value of PYTHONPATH with `directories` in front."""
    return os.pathsep.join(filter(None, [*map(str, directories), os.environ.get("PYTHONPATH")]))


def install_all() -> None:
    for package in (NVRX, TORCHFT, LM_RESILIENCY):
        package.install()
        print(f"{package}: {package.directory}", file=sys.stderr)


if __name__ == "__main__":
    install_all()
