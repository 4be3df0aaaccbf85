"""Reads which ranks a job has blamed and replaced."""


def replaced(job):
    """Return, for each fault, the ranks whose process was replaced."""
    rounds = job.rounds()
    return [
        [rank for rank, each in sorted(rounds[index].items()) if each.key != rounds[index + 1][rank].key]
        for index in range(len(rounds) - 1)
    ]


def blamed(job):
    return [line["rank"] for line in job.log("recovered")]
