"""The extension's enumerations, and its answers about the installation."""

from enum import IntEnum


def _enum(name, members, prefix=""):
    return IntEnum(name, [prefix + each for each in members.split()], start=0, module=__name__)


class _AnyMember:
    """An enumeration that only the fused attention and the fused router read."""

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return vars(self).setdefault(name, len(vars(self)))


DType = _enum(
    "DType", "Byte Int32 Float32 Float16 BFloat16 Float8E4M3 Float8E5M2 Float8E8M0 Float4E2M1 Float8UE5M3", "k"
)
FP8FwdTensors = _enum("FP8FwdTensors", " ".join(f"GEMM{n}_INPUT GEMM{n}_WEIGHT GEMM{n}_OUTPUT" for n in "123"))
FP8BwdTensors = _enum("FP8BwdTensors", " ".join(f"GRAD_OUTPUT{n} GRAD_INPUT{n}" for n in "123"))
CommOverlapType = _enum("CommOverlapType", "RS AG")
NVTE_Fused_Attn_Backend = _enum("NVTE_Fused_Attn_Backend", "No_Backend F16_arbitrary_seqlen FP8", "NVTE_")
NVTE_QKV_Format = NVTE_QKV_Layout = NVTE_Bias_Type = NVTE_Mask_Type = NVTE_Softmax_Type = _AnyMember()
NVTEScalingMode = NVTERoutingMapFormat = NVTEQBHistogramMode = _AnyMember()


def get_cudnn_version():
    return 92400


def get_cublasLt_version():
    return 130101


def get_num_cublas_streams():
    return 1


def get_fused_attn_backend(*args):
    return NVTE_Fused_Attn_Backend.NVTE_No_Backend, "the Python kernels have no fused attention"
