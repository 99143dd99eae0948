"""Chinese for the messages of the DeepSpeed JSON translation."""

from collections.abc import Mapping
from types import MappingProxyType

TRANSLATION: Mapping[str, str] = MappingProxyType(
    {
        "has no effect; {why}": "不起作用；{why}",
        "use [{section} instead": "请改用 [{section}",
        "it has no type": "没有指定 type",
        "{name} has no such parameter": "{name} 没有这个参数",
        "{kind} has no warm-up": "{kind} 没有预热阶段",
        "the recipe sets {key}": "配置文件已设置 {key}",
        "{ours} is replaced by {theirs} from the DeepSpeed JSON's {key}": (
            "{ours} 已按 DeepSpeed JSON 的 {key} 改为 {theirs}"
        ),
        "use [schedule] or one of {names}": "请改用 [schedule]，或以下之一：{names}",
        "a schedule always starts at its first step": "学习率调度总是从第一步开始",
        'DeepSpeed has only "log" (the default) and "linear"': 'DeepSpeed 只支持 "log"（默认）和 "linear"',
        "after T_max the rate stays at eta_min, whereas in torch it rises again": (
            "T_max 之后学习率保持为 eta_min，而在 torch 中会回升"
        ),
        "the learning rate comes from {key}": "学习率由 {key} 决定",
        "not set, so the learning rate is DeepSpeed's default of {rate}": "未设置，学习率取 DeepSpeed 的默认值 {rate}",
        "only decoupled weight decay is supported": "只支持解耦的权重衰减",
        "this variant of AdamW is not supported": "不支持 AdamW 的这种变体",
        "a list of two numbers was expected": "应为含两个数的列表",
        "contains NaN, infinity or invalid Unicode": "含有 NaN、无穷大或无效的 Unicode",
        'a number, "auto", true or false was expected': '应为数字、"auto"、true 或 false',
        "autocast is not used, the model runs in {dtype} with fp32 master weights": (
            "不使用 autocast，模型以 {dtype} 计算，主权重为 fp32"
        ),
        "the DeepSpeed JSON enables neither bf16 nor fp16, so the run uses fp32": (
            "DeepSpeed JSON 未启用 bf16 或 fp16，因此以 fp32 训练"
        ),
        "it is not used with ZeRO stage {stage}": "ZeRO {stage} 不使用此项",
        "stage 1 is used, because stage 0 with {dtype} loses optimizer state in DeepSpeed": (
            "已改用 ZeRO 1，因为 DeepSpeed 在 {dtype} 下使用 ZeRO 0 会丢失优化器状态"
        ),
        "curriculum learning and token dropping are not supported": "不支持课程学习和 token 丢弃",
        "gradients are always averaged": "梯度总是取平均",
        "sequence parallelism is not supported": "不支持序列并行",
        "remove the key, or run a custom script with [job] command": "请删除此键，或用 [job] command 运行自定义脚本",
    }
)
