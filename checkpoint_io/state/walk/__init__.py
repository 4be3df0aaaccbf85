"""Saves and restores what training has changed in a state's objects beyond their state dicts.

State dicts come back as they always do. So does whatever else training has changed in the objects that perdure was
given, in those same objects. What cannot come back is named.

`graph` walks the objects once, as the set-up has built them, and gives each a path. `tracker` finds what differs from
that walk, and `recording` turns the differences into a `record`. Another process builds the same objects, finds them by
their paths, applies the record (`restoring`), and checks what it lacks (`losses`). Only differences are saved, so
constant data costs no storage, and a later job keeps the options that it sets differently.

A framework restores in `stages`, runs some hooks a second time (`repeats`), and loads data again (`earlier_values`).
"""
