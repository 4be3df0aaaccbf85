from perdure.integrations.nvrx.inprocess.rank_assignment import *
