from perdure.integrations.nvrx.inprocess.initialize import *
