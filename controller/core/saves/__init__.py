"""The decisions about checkpoints.

`ledger.py` commits them, `retention.py` deletes them, and `choose.py` selects the one to resume from. `orders.py`
passes that work to the checkpoint daemons. The directories hold the further rules, by subject.
"""
