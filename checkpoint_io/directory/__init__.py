"""Operations on a checkpoint directory: claim, scan, commit, verify and delete."""
