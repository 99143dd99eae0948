"""Chinese for the messages of this package."""

from collections.abc import Mapping
from types import MappingProxyType

RECIPE: Mapping[str, str] = MappingProxyType(
    {
        "tables and lists are nested more than {n} levels deep": "表和列表的嵌套超过 {n} 层",
        "larger than {n} MiB, which is too large for a configuration file": "文件超过 {n} MiB，不像是配置文件",
        "a number is too large": "有数字过大",
        "not JSON: {why}": "不是有效的 JSON：{why}",
        "remove the invisible character {name}": "请删除不可见字符 {name}",
        "replace the character {char} {name} with {plain}": "请把字符 {char} {name} 改为 {plain}",
        "${name} looks like a credential, and this setting is stored in the run directory": (
            "${name} 疑似密钥，而此设置会保存到任务目录中"
        ),
        "the environment variable {name} is not set or is empty": "环境变量 {name} 未设置或为空",
        'use minutes, or a Slurm time such as "2-00:00:00"': '请写分钟数，或 Slurm 时间格式，如 "2-00:00:00"',
        'use node names, or ranges such as "gpu[01-04]"': '请写节点名或节点范围，如 "gpu[01-04]"',
        "contains a NUL character": "含有 NUL 字符",
    }
)
