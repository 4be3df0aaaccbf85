"""Selects the packages of each release in `tested_versions.py`."""

from perdure.integrations.megatron.tested_versions import NEWEST

from .conftest import HERE, package_set


def old_of(release):
    """Return the argument `old` of the fixtures for a release. Raises LookupError if no list of packages pins it."""
    if release == NEWEST:
        return False
    pins = {f"megatron-bridge=={release.bridge}", f"megatron-core=={release.core}"}
    for path in (HERE.parent / "packages/cuda").rglob("bridge-*.txt"):
        if pins <= set(path.read_text().split()):
            return path.stem.removeprefix("bridge-")
    raise LookupError(f"no file in tests/integrations/packages/cuda has {sorted(pins)}")


def is_only_for_release(release):
    """Whether only `bin/test --release` installs the release's packages."""
    old = old_of(release)
    return bool(old) and package_set(old).startswith("cuda/release/")
