from perdure.integrations.nvrx.inprocess.finalize import *
