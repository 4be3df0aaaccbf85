"""`pytest tests/scenarios --rewrite-scenarios` overwrites the expected transcripts. Review the diff afterwards."""

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--rewrite-scenarios", action="store_true", help="regenerate the output in tests/scenarios/*.txt")


@pytest.fixture
def rewrite(request: pytest.FixtureRequest) -> bool:
    # The option is not registered unless pytest is given this directory.
    return bool(request.config.getoption("--rewrite-scenarios", default=False))
