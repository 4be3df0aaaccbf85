from perdure.integrations.nvrx.inprocess.wrap import *
