"""The manual's table of limits has the figures of the code."""

import re
from pathlib import Path

from perdure.cli import chaos_plan, configuration
from perdure.cli.launch import ft_options
from perdure.controller.exporter import senders, task
from perdure.protocol.config import documents, knobs, monitoring

PAGE = Path(__file__).parents[1] / "docs" / "support.md"

UNITS = {"": 1, "KiB": 1 << 10, "MiB": 1 << 20}
LIMITS = {
    "`perdure.toml`, a chaos plan or `ft_state.json`": [documents.MAX_BYTES, documents.MAX_DEPTH, documents.MAX_WORD],
    "The settings of one file, or of the environment": [configuration.MAX_KEYS, configuration.MAX_VALUE],
    "`rank_section_timeouts`": [knobs.MAX_SECTIONS, knobs.LIMIT_NAME_BYTES],
    "A chaos plan": [chaos_plan.MOST, documents.PIPE_TIMEOUT_S],
    "The YAML file of `--ft-cfg-path`": [
        ft_options.MAX_BYTES,
        ft_options.MAX_DEPTH,
        ft_options.MAX_DIGITS,
        ft_options.MAX_VALUES,
        ft_options.MAX_CHARACTERS,
    ],
    "The file of `notify_webhook`": [task.MAX_URL],
    "The webhook's server": [senders.WEBHOOK_TIMEOUT_S],
    "`notify_command`": [monitoring.COMMAND_TIMEOUT_S],
}


def figures_in(text):
    return [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in re.findall(r"(\d[\d,]*) ([KM]iB|)", text)]


def test_the_table_of_limits_matches_the_code():
    section = PAGE.read_text().partition("# Limits on input\n")[2].partition("\n#")[0]
    _header, *rows = re.findall(r"^\| (.+) \| (.+) \|$", section, re.MULTILINE)
    assert {name: figures_in(limit) for name, limit in rows} == LIMITS
