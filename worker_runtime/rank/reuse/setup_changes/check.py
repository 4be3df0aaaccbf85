"""Checks at the end of each set-up that it has not built on the result of an earlier one, unless to count the rounds.

1. A variable that was put back must have been changed again. Otherwise something else guards the change.
2. A variable that was left must be unchanged, be assigned without its old value, or have counted by one.

With another rank or world size, nothing that an earlier set-up has computed is valid, so the caches are put back too.

If a variable fails the check, the round ends before it trains, and the next one has the variable's other value. A new
process takes over only if that value is not known. What the training changes is its progress, and stays, unless it is
an option that set-up changes too.

Two simpler rules fail. A new process for every failed check would forget `has_failed = True`, so a program that fails
once would fail forever. And values alone cannot distinguish `model = Model()` from `data = data.shard()`.
"""

from collections.abc import Mapping
from copy import copy

from ....cpython.assignments import Assignment
from .baseline import Difference, Key, Variable
from .guess import Change, Ending, Role, Setup, guess_role
from .values import is_lost


class Check:
    """Compares one set-up with what earlier ones have changed. It modifies no argument, so it can be repeated.

    Attributes:
        changes: All that is known now.
        repeated: The variables that the set-up has changed a second time. The next round needs their first values.
        skipped: The likely options that the set-up has not changed again. The next round needs their former values.
        doubtful: The other variables that may be wrong. Only a new process is sure to get them right.
    """

    def __init__(self, known: Mapping[Key, Change], setup: Setup) -> None:
        self._known = known
        self._setup = setup
        self.changes = {key: copy(change) for key, change in known.items()}
        self.repeated: list[Variable] = []
        self.skipped: list[Variable] = []
        self.doubtful: list[Variable] = []
        for key, difference in setup.differences.items():
            change = self.changes.get(key)
            if change is None or (change.is_stale and change.is_put_back):
                self._check_new(difference)
            else:
                self._check_changed(change, difference)
        if setup.ending is not Ending.INTERRUPT:
            for key in known.keys() - setup.differences.keys():
                self._check_unchanged(known[key])

    def _check_new(self, difference: Difference) -> None:
        variable = difference.variable
        change = Change.of(difference, self._setup.place)
        holders = [key for key in variable.ancestors() if key in self._known and not self._known[key].is_put_back]
        if variable.identity in self._setup.inherited or (holders and difference.sizes == (1, 2)):
            change.began_blank = True  # it has begun to count before a baseline could see it
        if holders and not change.began_blank:
            self._check_held(self.changes[holders[0]], difference)
            return
        change.may_be_progress |= change.began_blank or difference.is_stepped
        change.role = guess_role(difference, self._setup, began_blank=change.began_blank)
        change.is_update = Assignment.UPDATE in self._setup.assignments(difference)
        self.changes[variable.identity] = change

    def _check_held(self, holder: Change, difference: Difference) -> None:
        """The round that has created the owner may have changed it at once, so only a new owner has the first value."""
        is_replaced = holder.variable.identity in self._setup.differences
        if holder.role is not Role.PROGRESS and not is_replaced and self._may_use_old_value(difference):
            self._correct(holder, difference)

    def _check_changed(self, change: Change, difference: Difference) -> None:
        if change.is_put_back:
            if change.goes_back:
                change.role = Role.OPTION
        elif not self._may_advance(change, difference) and self._may_use_old_value(difference):
            self._correct(change, difference)
        if not change.is_stale or self._setup.ending.is_complete:
            change.place = self._setup.place

    def _correct(self, change: Change, difference: Difference) -> None:
        """Demand the first value of a variable. If nothing can provide it, the training continues with a doubt."""
        if is_lost(change.first) and not self._setup.is_replaceable:
            self.doubtful.append(difference.variable)
        else:
            change.role = Role.OPTION
            self.repeated.append(difference.variable)

    def _may_use_old_value(self, difference: Difference) -> bool:
        """An incomplete set-up is not judged, because the one that leads to training will make the same change."""
        return self._setup.ending.is_complete and self._setup.assignments(difference) != {Assignment.FRESH}

    def _may_advance(self, change: Change, difference: Difference) -> bool:
        """Whether the variable is meant to continue from the value that an earlier round has left."""
        setup = self._setup
        if change.role is Role.PROGRESS:
            if change.may_be_progress or difference.is_stepped:
                return True
            # Earlier set-ups may have hidden that it is an option: `lr *= world_size` changes nothing on one rank.
            is_same_setup = change.place == setup.place and not setup.is_longer
            return is_same_setup or Assignment.UPDATE not in setup.assignments(difference)
        if change.began_blank and setup.ending is Ending.RETURN:
            return True  # it may be the progress of a loop that has no pings
        if change.role is Role.COUNTER and setup.counts(difference, began_blank=change.began_blank):
            return (difference.before, difference.after) != setup.seeds
        return False

    def _check_unchanged(self, change: Change) -> None:
        if change.role is Role.LIKELY_OPTION:
            self.changes[change.variable.identity].role = Role.CACHE
            self.skipped.append(change.variable)
        elif self._is_doubtful(change):
            self.doubtful.append(change.variable)

    def _is_doubtful(self, change: Change) -> bool:
        """Whether something that has stayed in the process may be why the set-up has not changed a variable."""
        setup = self._setup
        if change.is_stale:
            # An import or a library may make its change only once, and a failure may be due to the missing value.
            return not (setup.ending.is_complete and change.is_put_back and setup.assignments(change))
        if not setup.ending.is_complete:
            return False
        if change.place == setup.place:
            return change.role is Role.OPTION
        return change.role is Role.COUNTER and change.key is None  # a list with one item may be a cache
