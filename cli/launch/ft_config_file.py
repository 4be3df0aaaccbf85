"""Reads the `fault_tolerance` section of ft_launcher's YAML file.

The section may be nested anywhere, because the file is often a trainer's whole configuration. YAML aliases let a small
file expand to billions of values, so the expanded size is checked before any value is built.
"""

from pathlib import Path
from typing import Any, cast

from .peer_options import refusal

SECTION = "fault_tolerance"
MAX_BYTES = 256 << 10
MAX_VALUES = 200_000
MAX_DEPTH = 64
MAX_CHARACTERS = 4 << 20
"""The length of all keys and values together, with the aliases expanded."""
MAX_DIGITS = 1000
"""Python refuses to print an integer of over 4,300 decimal digits, which fewer hexadecimal ones can give."""


def read_section(path: Path) -> dict[str, object] | None:
    """Return the first `fault_tolerance` section in the file, or None if it has none.

    Raises:
        ConfigurationError: If the file cannot be read, is too large, or is not plain YAML.
    """
    import yaml  # only jobs with such a file pay for the import

    fix = "correct the file, or give the timeouts as --ft-* options"
    too_large = f"the file must have at most {MAX_BYTES >> 10} KiB, {MAX_VALUES:,} values and {MAX_DEPTH} levels"
    too_large += f", {MAX_CHARACTERS >> 20} MiB with its aliases expanded, and {MAX_DIGITS:,} digits in a number"
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
        if len(data) > MAX_BYTES or not _is_small(cast("Any", yaml).compose(data, yaml.SafeLoader)):
            raise refusal(str(path), too_large, f"put the {SECTION} section into a file of its own")
        section = _find_section(yaml.safe_load(data))
    except OSError as error:
        raise refusal(str(path), f"the file must be readable: {error.strerror}", "correct --ft-cfg-path") from None
    except RecursionError:
        raise refusal(str(path), too_large, fix) from None
    except (
        yaml.YAMLError,
        ValueError,
        LookupError,
        AttributeError,
    ) as error:  # PyYAML's converters raise the last three
        why = " ".join(str(error).split())
        raise refusal(str(path), f"the file must be valid YAML without Python tags: {why:.300}", fix) from None
    if section is not None and not isinstance(section, dict):
        raise refusal(f"{path}: {SECTION}", "the section must consist of `name: value` lines", fix)
    return None if section is None else {str(k): v for k, v in cast("dict[object, object]", section).items()}


def _is_small(root: Any) -> bool:
    """Whether the graph of YAML nodes stays within the limits when its aliases are expanded."""
    waiting: list[tuple[Any, int]] = [] if root is None else [(root, 1)]
    count = characters = 0
    while waiting:
        node, depth = waiting.pop()
        if node.id == "scalar":
            characters += len(node.value)
            if node.tag.endswith(":int") and len(node.value) > MAX_DIGITS:
                return False
        else:
            children = [each for pair in node.value for each in pair] if node.id == "mapping" else node.value
            waiting += [(child, depth + 1) for child in children]
            count += len(children)
        if count > MAX_VALUES or depth > MAX_DEPTH or characters > MAX_CHARACTERS:
            return False
    return True


def _find_section(value: object) -> object:
    if isinstance(value, dict):
        mapping = cast("dict[object, object]", value)
        if SECTION in mapping:
            return mapping[SECTION]
        value = list(mapping.values())
    children = cast("list[object]", value) if isinstance(value, list) else []
    return next(filter(None, map(_find_section, children)), None)
