"""Saves and restores what training has changed in a state's objects beyond their state dicts.

State dicts come back as they always do. So does whatever else training has changed in the objects that perdure was
given, in those same objects. What cannot come back is named.

The objects are walked once, as the set-up has built them, and each gets a path. A checkpoint records what differs from
that walk. Another process builds the same objects, finds them by their paths, and applies the record. Only differences
are saved, so constant data costs no storage, and a later job keeps the options that it sets differently.

| Phase | Module | Its helpers |
|---|---|---|
| Walk the built objects | `checkpoint_io/state/objects/` | |
| Find the differences | `tracker` | `contents`, `following` |
| Decide what is saved | `recording` | `encoding`, `record`, `caches`, `lazy_setup`, `severities`, `worker_copies` |
| Apply the record | `restoring` | `decoding` |
| The same in a framework's order | `phased_restoring` | `repeats`, `earlier_values` |
| The same before an epoch's code runs again | `earlier_states` | |
| Check what a resume lacks | `presence` | |
| Reset what outlives a round | `survivors` | |
| Continue after an error | `failures` | |

`worker_runtime/training/state/changes.py` connects the phases to a round. The terms are:

- *Built*: as the set-up has left it, before the restore and the first step.
- *Slot*: an attribute of an object, or an entry of a container.
- *Leaf*: an immutable value, which is compared by equality. Everything else is a *node*, and is compared by identity.
- *Bulk*: a container that is too long for its items to be nodes.
- *Local*: belonging to the process, like a logger, and so neither saved nor reported.
- *Unsaved change*: a change that cannot come back.
- *Followed*: compared in every step. The other nodes are compared in the first steps, for a checkpoint and at a fault.
- *Quick*: made in every step, for a rescue. *Thorough*: made for a checkpoint, and reading contents.
"""
