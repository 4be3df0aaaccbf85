from perdure.integrations.nvrx.inprocess.health_check import *
