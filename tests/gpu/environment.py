"""Creates build/gpus, the environment in which `bin/test --gpus` runs. This module needs only the standard library.

That environment borrows all packages of the user's own, which it never changes. It adds this checkout, and those of
requirements.txt that the user's lacks. They come from a directory of wheels, so the installation needs no network.
"""

import json
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
PREFIX = CHECKOUT / "build" / "gpus"
PYTHON = PREFIX / "bin" / "python"
OF_TORCH = re.compile(r"torch|triton|cuda-.*|nvidia-(?!ml-py|resiliency-ext).*")
"""The packages that come with torch, and are never added."""
NVRX = "nvidia-resiliency-ext"
NVRX_PLATFORM = ("--only-binary=:all:", f"--platform=manylinux_2_39_{platform.machine()}")
"""nvrx.txt gives the reason."""
DESCRIBE = """
import importlib.metadata, json, sys
names = [each.name for each in importlib.metadata.distributions()]
print(json.dumps({"packages": names, "sites": [path for path in sys.path if path.endswith("-packages")]}))
"""
HAS_CUDA = "import sys, torch; sys.exit(sys.version_info < (3, 12) or not torch.version.cuda)"
USES_CHECKOUT = "import os, perdure, sys; sys.exit(not os.path.samefile(perdure.__path__[0], sys.argv[1]))"


def succeeds(python, *arguments):
    return subprocess.run([python, "-P", "-c", *arguments], capture_output=True).returncode == 0


def has_cuda_torch(python):
    return shutil.which(python) is not None and succeeds(python, HAS_CUDA)


def canonical(name):
    return re.sub(r"[-_.]+", "-", name).lower()


def describe(python):
    return json.loads(subprocess.check_output([python, "-P", "-c", DESCRIBE]))


def pins():
    """Return the pins that the environment may add, by the names of their packages."""
    files = [Path(__file__).with_name(name) for name in ("requirements.txt", "nvrx.txt", "ft_launcher.txt")]
    lines = [line for file in files for line in file.read_text().splitlines()]
    by_name = {canonical(line.partition("==")[0]): line for line in lines if "==" in line}
    return {name: line for name, line in by_name.items() if not OF_TORCH.fullmatch(name)}


def pip(python, command, *arguments):
    quiet = ["--quiet", "--disable-pip-version-check"]
    if subprocess.run([python, "-m", "pip", command, *quiet, *arguments]).returncode:
        sys.exit(f"test: ERROR: `pip {command}` has failed. Its message is above")


def download_wheels(python, directory, names):
    """Put the wheels of these packages for `python` into `directory`. pip builds those that have none."""
    lines = pins()
    usual = [lines[name] for name in names if name != NVRX]
    pip(python, "wheel", "--no-deps", f"--wheel-dir={directory}", *usual, "setuptools")
    if NVRX in names:
        pip(python, "download", "--no-deps", f"--dest={directory}", *NVRX_PLATFORM, lines[NVRX])


def create(base_python, wheels):
    """Create the environment on top of that of `base_python`. If `wheels` is None, download what it lacks."""
    base = describe(base_python)
    missing = sorted(pins().keys() - set(map(canonical, base["packages"])))
    subprocess.run([base_python, "-m", "venv", "--clear", "--without-pip", PREFIX], check=True)
    packages = Path(describe(PYTHON)["sites"][0])
    # Python reads these files in the order of their names, so this checkout's files come later and take precedence.
    (packages / "0-borrowed.pth").write_text(
        "".join(f"import site; site.addsitedir({path!a})\n" for path in base["sites"])
    )
    if wheels is None:
        wheels = PREFIX / "wheels"
        download_wheels(PYTHON, wheels, missing)
    available = {canonical(path.name.partition("-")[0]): path for path in wheels.glob("*.whl")}
    if absent := [name for name in missing if name not in available]:
        print(f"test: neither {base_python} nor {wheels} has {', '.join(absent)}", file=sys.stderr)
    added = {name: available[name] for name in missing if name in available}
    if nvrx := added.pop(NVRX, None):
        pip(PYTHON, "install", "--no-index", "--no-deps", f"--target={packages}", *NVRX_PLATFORM, nvrx)
    if added:
        pip(PYTHON, "install", "--no-index", "--no-deps", *added.values())
    pip(PYTHON, "install", "--no-index", f"--find-links={wheels}", "--no-warn-conflicts", "--editable", CHECKOUT)
    subprocess.run([PYTHON, "-P", CHECKOUT / "tests" / "checkout_modules.py"], check=True)
    if not succeeds(PYTHON, USES_CHECKOUT, CHECKOUT / "api"):
        sys.exit(f"test: ERROR: the perdure of {base_python} hides this checkout. Run `pip uninstall perdure` there")
