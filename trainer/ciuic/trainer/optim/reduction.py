"""DeepSpeed settings for the reduction of gradients over ranks: its data type, and when it may overlap. Pure."""

import math
from collections.abc import Collection, Mapping
from typing import Any

MAX_BUCKET = 500_000_000  # DeepSpeed's default. Overlap needs two buckets: a larger one is not worth it


def communication_dtype(settings: Mapping[str, Any]) -> dict[str, str]:
    """The default for a JSON without `communication_data_type`: gradients accumulated in fp32 are also summed in it.

    DeepSpeed would sum in the model's 16 bits, with a rounding error that grows with the number of ranks.
    """
    quantized = settings["zero_optimization"].get("zero_quantized_gradients")  # its kernels read 16 bits
    if quantized or settings["data_types"]["grad_accum_dtype"] != "fp32":
        return {}
    return {"communication_data_type": "fp32"}


def safe_overlap(zero: Mapping[str, Any], sizes: Collection[int], *, ranks: int) -> dict[str, Any]:
    """Changes to `zero_optimization` after which no gradient is freed while the reduction stream may still read it.

    With overlap, a gradient that is not copied into the bucket is read in place on that stream. ZeRO 3 does not tell
    the allocator so on a rank whose shard is empty, and the backward pass can then get that memory.
    `sizes`: of this rank's parameters.
    """
    if zero["stage"] < 2:  # no overlap here, but a run can be resumed with a lower stage than its JSON had
        return {"overlap_comm": False}
    if zero["stage"] == 2 or not zero["overlap_comm"]:
        return {}
    contiguous = zero["contiguous_gradients"]
    exposed = [size for size in sizes if math.ceil(size / ranks) * (ranks - 1) >= size]
    largest = max(exposed, default=0)
    if not largest or (contiguous and largest <= float(zero["reduce_bucket_size"])):
        return {}
    return (
        {"reduce_bucket_size": largest} if contiguous and largest <= MAX_BUCKET else {"overlap_comm": False}
    )
