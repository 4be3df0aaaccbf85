"""Reads the table of resiliency features in docs/megatron.md, so that jobs run and check what it says."""

import re
from pathlib import Path
from typing import NamedTuple

PAGE = Path(__file__).resolve().parents[3] / "docs" / "megatron.md"


class Feature(NamedTuple):
    statements: list[str]
    """The Python statements that turn the feature on."""
    lines: list[str]
    """Lines of the log, in which `...` stands for any text."""


def _read_features():
    section = PAGE.read_text().partition("\n## Resiliency features\n")[2].partition("\n#")[0]
    _header, *rows = re.findall(r"^\| (.+) \| (.+) \| (.+) \|$", section, re.MULTILINE)
    features = {}
    for title, configuration, log in rows:
        name = re.sub(r"\[(.+)\]\(.+\)", r"\1", title).lower()
        features[name] = Feature(re.findall("`(.+?)`", configuration), re.findall("`(.+?)`", log))
    return features


FEATURES = _read_features()


def loader_example():
    """Run the example of an external loader, and return its classes `Position` and `Loader`."""
    section = PAGE.read_text().partition("\n### External loaders\n")[2]
    names = {}
    exec(section.partition("```python\n")[2].partition("```")[0], names)
    return names["Position"], names["Loader"]


def enable_features(config):
    """Run the statements of all features on Bridge's `config`."""
    from megatron.bridge.training import config as classes

    for feature in FEATURES.values():
        for statement in feature.statements:
            exec(statement, vars(classes) | {"config": config})


def assert_shown(job, *names):
    """Assert that the console lists these features as on, and has the lines that the page gives for them."""
    console = re.sub(" +", " ", job.output())
    listed = re.findall("NOTE resiliency features: (.*)", console)[-1].split(", ")
    for name in names:
        assert name in listed
        for line in FEATURES[name].lines:
            text = console
            if line.startswith("LOCAL_SAVE"):
                text = (job.run_dir / "perdure.log").read_text()
            assert re.search(".*".join(map(re.escape, line.split("..."))), text), f"no line {line!r} in:\n{text}"
