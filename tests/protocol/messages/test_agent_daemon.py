"""The checkpoint daemon can report any file name."""

import pytest

from perdure.protocol.checkpoints import SaveEvent, SaveId, SaveReport, SaveReports, Tier, UnusableDirectory
from perdure.protocol.messages.agent_daemon import DirectoryProblems, FoundSaves, decode_from_daemon, encode
from perdure.protocol.messages.log_line import LogLine
from perdure.protocol.training import TrainingScan

SAVE = SaveId(3, 1 << 62, 0)


@pytest.mark.parametrize(
    "message_with",
    [
        lambda name: LogLine("checkpoint", name),
        lambda name: DirectoryProblems((UnusableDirectory(Tier.LOCAL, name),)),
        lambda name: SaveReports((SaveReport(SAVE, SaveEvent.FAILED, Tier.LOCAL, why=name, digest=b"\xff"),)),
        lambda name: FoundSaves("", (), training=TrainingScan(1, directory=name, problem=name)),
    ],
)
def test_a_name_that_is_not_utf_8_arrives_escaped(message_with):
    assert decode_from_daemon(encode(message_with("/saves/\udcff"))) == message_with("/saves/\\udcff")
