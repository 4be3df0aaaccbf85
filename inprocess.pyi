# Shows `perdure.inprocess` to type checkers in a clone; see _public/README.md.
from perdure.integrations.nvrx.inprocess import *
