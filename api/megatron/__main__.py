"""`python -m perdure.megatron SCRIPT ...` runs an unmodified script, or `-m MODULE`, after calling `enable`."""

import sys

from perdure.integrations.attach.runner import run


def main(arguments: list[str]) -> None:
    run("megatron", arguments, "perdure.megatron")


if __name__ == "__main__":
    main(sys.argv[1:])
