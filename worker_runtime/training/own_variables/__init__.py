"""Saves what training changes in the loop's own variables: those that the script has not passed to perdure's loop.

| What | Is saved | A resume | Module |
|---|---|---|---|
| A number | Once training has changed it | Assigns it | `numbers` |
| A list, deque or dict of plain data | Once training has changed it | Fills it | `histories` |
| The set-up's random generator | Once training has drawn from it | Sets its state | `generators` |
| The set-up's object with a state dict | Once its tensors have changed | Loads its state dict | `built_objects` |
| One that the loop creates, or a copy of the weights | Whole | Assigns it | `whole_objects` |
| Data whose assignment a saved number or list guards | Whole | Assigns it | `whole_objects` |

`scope` finds the variables, `source_facts` their times and guards, and `holdings` the tensors in a value.
`history_facts` finds the lists that must start over, and `history_copies` copies the others.
`grown_buffers` fits a module to its saved buffers. `objects` chooses the form of each object,
and `entry` connects all of them to a loop's state.

Other values stay as the set-up leaves them. A flag may guard the set-up of something that no checkpoint has, and a
larger tensor may be a cache or a buffer of inputs that each step overwrites.

Each rank decides from its own variables. A checkpoint holds what any rank has saved, and a rank restores what the
record of its own shard lists. `built_objects` explains how the ranks agree on an object that is sharded among them.
"""
