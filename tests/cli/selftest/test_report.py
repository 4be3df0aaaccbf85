"""The JSON report keeps the keys of its format version."""

from pathlib import Path

import msgspec

from perdure.cli.selftest.report import FORMAT_VERSION, SelftestReport, row


def test_a_stored_report_still_decodes_and_loses_no_key():
    stored = Path(__file__).with_name(f"report-version-{FORMAT_VERSION}.json").read_bytes()
    report = msgspec.json.decode(stored, type=SelftestReport)
    then, now = msgspec.json.decode(stored), msgspec.to_builtins(report)
    assert then.keys() <= now.keys()
    assert then["cases"][0].items() <= now["cases"][0].items()
    assert then["nodes"][0].items() <= now["nodes"][0].items()
    assert row(report.cases[0]).split() == ["forked-replacement", "PASS", "1.3", "s", "1", "of", "2"]
