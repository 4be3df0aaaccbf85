from perdure.integrations.nvrx.inprocess.abort import *
