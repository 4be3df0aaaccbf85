"""The vote of all ranks before each update. Read `vote.py` first."""
