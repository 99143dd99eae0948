"""Frozen: recognises the English that release 0.1.0 wrote without codes. New messages belong in the catalog."""

import re
from collections.abc import Mapping
from functools import cache
from types import MappingProxyType

from ciuic.messages import localize
from ciuic.supervisor.core.messages.labels import label

# Groups named `what` or `why` hold a reason, `causes` classes of failures, those of `_NAMED` a word; all others stay.
_RULES: tuple[tuple[str, str], ...] = (
    (r"this program offers none", "训练程序不提供"),
    (r"the process is stopped", "进程已被暂停"),
    (r"the first attempt", "首次提交"),
    (r"ciuic submit|submitted", "由 ciuic submit 发起"),
    (r"set (?P<key>[A-Za-z_]\w*)", "请设置 {key}"),
    (r"request (?P<verb>\w+) of (?P<who>\S+): (?P<what>.+)", "{who} 请求{verb}：{what}"),
    (
        r"(?P<run>\S+): attempt (?P<n>\d+) generation (?P<g>\d+) (?P<verdict>[\w-]+): (?P<what>.+)",
        "{run}：第 {n} 次作业第 {g} 次启动：{verdict}：{what}",
    ),
    (r"(?P<run>\S+): state (?P<state>\w+): (?P<what>.*)", "{run}：状态：{state}：{what}"),
    (r"(?P<run>\S+): left alone from now on", "{run}：不再看护"),
    (r"(?P<run>\S+): (?P<what>request \w+ of .+)", "{run}：{what}"),
    (
        r"the run is (?P<state>\w+), and nothing of it changes any more\. To train further, .+: (?P<first>`ciuic export \S+`), then (?P<then>`.+`) \(and (?P<more>.+)\)",
        "任务{state}，不会再有变化。要继续训练，请用它的权重开始新任务：先 {first}，再 {then}（以及 {more}）",
    ),
    (r"alerts are not configured \(set (?P<key>\S+)\)", "没有配置告警接收方（请设置 {key}）"),
    (r"alerts are not configured(?:: (?P<why>.+))?", "没有配置告警接收方：{why}"),
    (r"no receiver in \[alerts\]", "[alerts] 中没有接收方"),
    (r"no receiver (?P<name>\S+)", "没有接收方 {name}"),
    (r"no receiver is configured for (?P<severity>\S+) messages", "没有配置接收{severity}消息的接收方"),
    (r"the last attempt is over", "上一次作业已结束"),
    (r"resumed by (?P<who>[^;]+)", "{who} 要求继续"),
    (r"cancelled by (?P<who>[^;]+)", "被 {who} 取消"),
    (r"paused by (?P<who>[^;]+)", "被 {who} 暂停"),
    (r"paused", "已暂停"),
    (r"newest checkpoint: step (?P<step>\d+)", "最新检查点：第 {step} 步"),
    (r"there is no checkpoint", "还没有检查点"),
    (
        r"(?P<n>\d+) of its workers did not catch SIGUSR1 and saved nothing for the pause",
        "{n} 个 worker 没有处理 SIGUSR1，暂停时未保存",
    ),
    (
        r"all agents have left or are about to, and no supervisor has said why yet",
        "所有节点代理都已离开或正要离开，还没有看护进程说明原因",
    ),
    (r"no attempt yet", "尚未提交作业"),
    (r"generation (?P<g>\d+) of attempt (?P<n>\d+) is ordered", "已要求第 {n} 次作业的第 {g} 次启动"),
    (r"attempt (?P<n>\d+) is not submitted yet(?:: (?P<why>.+))?", "第 {n} 次提交尚未完成：{why}"),
    (
        r"job (?P<job>\S+) waits in the queue(?: \((?P<why>.*)\))?",
        "作业 {job} 在排队（{why}）",
    ),
    (
        r"job (?P<job>\S+) held in the queue and will not start by itself(?: \((?P<why>.*)\))?",
        "作业 {job} 被挂起，不会自己开始（{why}）",
    ),
    (
        r"(?P<there>\d+) of (?P<all>\d+) agents are there, no worker yet",
        "{all} 个节点代理已有 {there} 个就位，尚无 worker",
    ),
    (
        r"(?P<done>\d+) of (?P<all>\d+) workers have finished their first step",
        "{all} 个 worker 中有 {done} 个完成了第一步",
    ),
    (
        r"all (?P<n>\d+) workers train, step (?P<step>\d+) of (?P<all>\d+)",
        "{n} 个 worker 都在训练，第 {step}/{all} 步",
    ),
    (r"all (?P<n>\d+) workers train, step (?P<step>\d+)", "{n} 个 worker 都在训练，第 {step} 步"),
    (
        r"all (?P<n>\d+) workers run; the program reports no progress: only its exit is watched",
        "{n} 个 worker 都在运行；程序不报告进度，只监视退出",
    ),
    (r"all (?P<n>\d+) workers finished, at step (?P<step>\d+)", "{n} 个 worker 都已完成，第 {step} 步"),
    (
        r"all (?P<n>\d+) workers finished, at step (?P<step>\d+) of (?P<all>\d+): the program says that it is done",
        "{n} 个 worker 都已结束，第 {step}/{all} 步：程序自己报告已完成",
    ),
    (
        (
            r"(?P<k>\d+) of (?P<n>\d+) workers left to pause without saving, at step (?P<step>\d+): "
            r"the program does not catch SIGUSR1"
        ),
        "{n} 个 worker 中有 {k} 个未保存就退出（暂停），第 {step} 步：程序没有处理 SIGUSR1",
    ),
    (
        r"all (?P<n>\d+) workers saved to pause and left, at step (?P<step>\d+)",
        "{n} 个 worker 已保存并退出（暂停），第 {step} 步",
    ),
    (
        r"all (?P<n>\d+) workers saved (?P<why>.+) and left, at step (?P<step>\d+)",
        "{n} 个 worker 已保存并退出（{why}），第 {step} 步",
    ),
    (
        r"rank (?P<rank>\d+) on (?P<node>\S+) has ended; what explains it is due in a moment",
        "rank {rank}（节点 {node}）已退出，正在查明原因",
    ),
    (
        r"the job was cancelled, and not by the supervisor(?:: (?P<what>.+)| \((?P<why>.+)\))?",
        "作业被取消，不是看护进程所为（{what}{why}）",
    ),
    (
        r"the job ended well at the target step (?P<step>\d+): (?P<what>.+)",
        "作业在目标第 {step} 步正常结束（{what}）",
    ),
    (
        r"the job ended and no worker's end explains it: (?P<what>.+)",
        "作业已结束，没有 worker 的退出能说明原因（{what}）",
    ),
    (r"the job ended before any agent started: (?P<what>.+)", "作业在任何节点代理启动之前就结束了（{what}）"),
    (r"the job ended as it was told to: (?P<what>.+)", "作业已按要求结束（{what}）"),
    (r"the job lost a node: (?P<what>.+)", "作业失去一个节点（{what}）"),
    (r"the job reached its time limit: (?P<what>.+)", "作业到达时限（{what}）"),
    (r"the job was preempted: (?P<what>.+)", "作业被抢占（{what}）"),
    (r"the job is over", "作业已结束"),
    (r"job (?P<job>\S+) begins: (?P<why>.+)", "作业 {job} 正在启动：{why}"),
    (r"the run is (?P<state>\w+): resume it, then set it", "任务{state}：先恢复，再设置"),
    (r"the job is ending", "作业正在结束"),
    (r"the queue says (?P<said>.+)", "队列状态 {said}"),
    (r"the queue does not say", "队列没有说明"),
    (r"the queue is asked first", "先询问队列"),
    (r"whether the job (?:exists|is over) is not known", "作业是否存在尚不清楚"),
    (r"no process of it is left", "它的进程已全部结束"),
    (r"no process of it is on this machine", "本机上没有它的进程"),
    (r"the machine has booted since", "机器已重新启动"),
    (r"(?:it was )?never handed in", "从未提交"),
    (r"runs on (?P<host>\S+), not here", "在 {host} 上运行，不在本机"),
    (r"the controller is about to end", "控制进程正要结束"),
    (r"the agents are starting", "节点代理正在启动"),
    (r"(?P<tool>squeue|scontrol|Slurm) gave no answer(?:: (?P<said>[^;]+))?", "{tool} 没有应答：{said}"),
    (r"SLURM_CONF is not set for the process that asks", "查询进程没有设置 SLURM_CONF"),
    (r"no job with the attempt's tag", "没有带此标记的作业"),
    (r"Slurm has forgotten the job", "Slurm 已不再记得这个作业"),
    (r"never submitted", "从未提交"),
    (r"the workers save and the agents leave", "worker 正在保存，节点代理随后离开"),
    (r"the agents leave by themselves", "节点代理会自行离开"),
    (r"saved, but the agents do not leave", "已保存，但节点代理没有离开"),
    (r"it could not save: (?P<what>.+)", "未能保存：{what}"),
    (r"a new attempt is needed: (?P<what>.+)", "需要新的作业：{what}"),
    (r"a new attempt is needed, for (?P<why>[^:]+): (?P<what>.+)", "需要新的作业，因为{why}：{what}"),
    (r"it has saved to leave", "它已保存并离开"),
    (r"the job was told to end", "已要求作业结束"),
    (
        r"the limit of (?P<n>\d+) restarts in place without a new checkpoint is reached",
        "没有新检查点的原地重启已达上限 {n} 次",
    ),
    (
        r"(?P<n>\d+) of (?P<all>\d+) nodes can go on(?: \((?P<why>.+)\))?",
        "{all} 个节点中 {n} 个可以继续（{why}）",
    ),
    (r"(?P<node>\S+) failed", "{node} 出了故障"),
    (r"(?P<node>\S+) has left", "{node} 已离开"),
    (r"(?P<node>\S+) is not in the job any more", "{node} 已不在作业中"),
    (r"the agent on (?P<node>\S+) is dead", "{node} 上的节点代理已死"),
    (r"(?P<node>\S+) silent for (?P<s>\d+) s", "{node} 已沉默 {s} 秒"),
    (r"(?P<n>\d+) more", "另有 {n} 个"),
    (r"attempt (?P<n>\d+) was told to end: (?P<what>.+)", "已要求第 {n} 次作业结束：{what}"),
    (r"still there after (?P<s>\d+) s", "{s} 秒后仍在"),
    (r"backs off before the restart: (?P<what>.+)", "重启前先等待：{what}"),
    (r"submits again: (?P<why>.*)", "将再次提交：{why}"),
    (r"the job cannot be submitted: (?P<why>.+)", "作业无法提交：{why}"),
    (r"cannot be observed: (?P<what>.+)", "无法观测：{what}"),
    (r"cannot be read: (?P<why>.+)", "无法读取：{why}"),
    (r"no node's beat has been seen to move yet", "还没有看到任何节点的心跳变化"),
    (
        r"no node's beat has moved for (?P<s>\d+) s; (?P<what>the queue says [^;]+)",
        "所有节点的心跳已 {s} 秒没有变化；{what}",
    ),
    (
        r"the beat of (?P<nodes>.+) has not been seen to move yet \((?P<s>\d+) s\)",
        "还没有看到节点 {nodes} 的心跳变化（{s} 秒）",
    ),
    (r"by the time of the beats' files", "以心跳文件的时间计"),
    (r"Slurm has not answered yet", "Slurm 尚未应答"),
    (r"left alone: (?P<why>.+)", "不作处理：{why}"),
    (r"the run is (?P<state>\w+)", "任务{state}"),
    (r"the run goes on(?: with a new attempt)?", "任务继续"),
    (r"settings change while it is paused: pause it first", "设置要在暂停时修改：请先暂停"),
    (r"only paused, failed or cancelled runs are resumed", "只有已暂停、已失败或已取消的任务可以继续"),
    (r"the run is (?P<state>\w+): there is nothing to (?P<verb>\w+)", "任务{state}，无法{verb}"),
    (
        r"the run is (?P<state>\w+): say it with the resume, (?P<command>.+)",
        "任务{state}，请在恢复时设置：{command}",
    ),
    (r"(?P<set>[^\s=]+=.+) from the next step boundary on", "{set}，从下一步起生效"),
    (r"(?P<set>[^\s=]+=.+) when training starts", "{set}，训练开始时生效"),
    (
        r"only if the run's own program reads page\.orders\(\), else nothing changes",
        "前提是任务自己的程序读取 page.orders()，否则不会有任何变化",
    ),
    (
        r"profiles are made by ciuic's own trainer; this run's program is another one",
        "性能分析只用于 ciuic 自己的训练程序，这个任务运行的是别的程序",
    ),
    (r"no worker trains now: there is nothing to profile", "当前没有 worker 在训练，没有可分析的内容"),
    (
        r"a profile of the next steps, see ciuic profile RUN --show",
        "分析接下来的几步，见 ciuic profile RUN --show",
    ),
    (
        r"the workers ended before the profile was done; ask again when it trains",
        "worker 在分析完成之前结束，请在训练时再试",
    ),
    (r"asked by (?P<who>.+)", "{who} 请求"),
    (r"the run is slow: (?P<what>.+)", "任务变慢：{what}"),
    (r"a checkpoint after the next step", "下一步之后保存检查点"),
    (r"no worker trains now: there is nothing to save", "当前没有 worker 在训练，没有可保存的内容"),
    (r"no agent could keep any evidence", "没有节点代理能保存现场"),
    (r"no worker runs now: there is nothing to look at", "当前没有 worker 在运行，没有可看的内容"),
    (r"without (?P<nodes>\S+(?:, \S+)*)", "缺少 {nodes}"),
    (r"more than (?P<count>\d+) this hour", "一小时内已超过 {count} 条"),
    (r"quiet hours, or the run is silenced", "免打扰时段，或已静音"),
    (r"alert \S+ waits for its turn", "排队等候发送"),
    (r"this request does not say until when", "请求没有说明到什么时候"),
    (
        r"not answered within (?P<s>\d+) s; request (?P<id>\S+) stays open\. (?P<what>.+)",
        "{s} 秒内没有答复；请求 {id} 仍有效。{what}",
    ),
    (
        r"still pending when the time was up(?: \((?P<why>.*)\))?\. (?P<what>.+)",
        "时间已到，仍未完成（{why}）。{what}",
    ),
    (r"The run is (?P<state>\w+)(?:: (?P<what>.*))?", "任务{state}：{what}"),
    (r"waits for Slurm, for (?P<s>\d+) s at most \(--wait\)", "等待 Slurm，最多 {s} 秒（--wait）"),
    (r"waits for the job, for (?P<s>\d+) s at most \(--wait\)", "等待作业，最多 {s} 秒（--wait）"),
    (r"waits for the outcome, for (?P<s>\d+) s at most \(--wait\)", "等待结果，最多 {s} 秒（--wait）"),
    (r"no supervisor is running; doing it from here", "没有看护进程在运行，由本命令直接执行"),
    (
        r"(?P<run>\S+) belongs to uid (?P<uid>\d+), not to you; only its owner can (?P<verb>\w+) it",
        "{run} 属于 uid {uid}，不属于你；只有所有者能对它执行“{verb}”",
    ),
    (r"this request is not understood", "无法理解这个请求"),
    (r"this run is only observed \(observe_only\)", "此任务只观察（observe_only）"),
    (r"there is no open incident to acknowledge", "当前没有待确认的故障"),
    (r"acknowledged by (?P<who>[^:]+): (?P<causes>[^;]+)", "{who} 已确认：{causes}"),
    (r"not told again until a checkpoint follows a recovery", "恢复并有新检查点之前不再重复通知"),
    (r"silenced by (?P<who>[^;]+) until (?P<t>[^;]+)", "{who} 已静默到 {t}"),
    (r"what happens until then is told afterwards in one message", "期间发生的事届时合并成一条告知"),
    (r"the silence is over", "静默已结束"),
    (r"training was refused: (?P<what>.+)", "训练程序拒绝启动：{what}"),
    (r"a configuration error is never retried: (?P<what>.+)", "配置错误不会重试：{what}"),
    (
        r"the same failure (?P<n>\d+) times in a row at step (?P<step>-?\d+) \((?P<causes>[^)]+)\): (?P<what>.+)",
        "同一故障在第 {step} 步连续出现 {n} 次（{causes}）：{what}",
    ),
    (
        r"the same failure (?P<n>\d+) times in a row before the first step \((?P<causes>[^)]+)\): (?P<what>.+)",
        "同一故障在第一步之前连续出现 {n} 次（{causes}）：{what}",
    ),
    (
        r"(?P<n>\d+) failures without a new checkpoint between them \(limit (?P<max>\d+)\); the last: (?P<what>.+)",
        "{n} 次故障之间没有新的检查点（上限 {max} 次）；最近一次：{what}",
    ),
    (
        (
            r"(?P<n>\d+) infrastructure failures without a new checkpoint between them \(limit (?P<max>\d+)\); "
            r"the last: (?P<what>.+)"
        ),
        "{n} 次基础设施故障之间没有新的检查点（上限 {max} 次）；最近一次：{what}",
    ),
    (
        (
            r"several runs fail together: (?P<n>\d+) within (?P<s>\d+) s of causes that are hardly their own "
            r"\((?P<list>[^)]*)\), so their restarts are spread, at most (?P<max>\d+) at once"
        ),
        "{n} 个任务在 {s} 秒内同时出故障，多半有共同原因（{list}），重启错开进行，同时最多 {max} 个",
    ),
    (r"this one in (?P<s>\d+) s", "本任务 {s} 秒后重启"),
    (r"(?P<n>\d+) are on their way now", "现有 {n} 个正在重启"),
    (r"numerics\.on_nan = stop: .+", "numerics.on_nan = stop：出现 NaN/Inf 即停止"),
    (
        r"dropping steps did not help \(numerics\.on_nan = skip\)",
        "跳过这些步没有效果（numerics.on_nan = skip）",
    ),
    (
        r"lowering the loss scale did not help \(numerics\.on_nan = lower-scale\)",
        "降低 loss scale 没有效果（numerics.on_nan = lower-scale）",
    ),
)
_NAMED = MappingProxyType({"state": "state", "severity": "severity", "verdict": "verdict", "verb": "request"})
_EMPTY = re.compile(r"（）|：$")
# Some patterns backtrack, so both the size and the number of their inputs are capped for each text.
MAX_CHARS = 1000
MAX_MATCHES = 100
_SPAN = 3  # clauses in the longest pattern


def reason_in_chinese(reason: str, failures: Mapping[str, str]) -> str:
    """Unknown text is unchanged. `failures`: the Chinese sentences of the run's failures, by their English reasons."""
    if reason in failures:
        return failures[reason]
    return _Translation(failures).clauses(reason[:MAX_CHARS]) + reason[MAX_CHARS:]


@cache
def _compiled() -> tuple[tuple[re.Pattern[str], str], ...]:
    return tuple((re.compile(pattern, re.DOTALL), form) for pattern, form in _RULES)


def _match(text: str) -> tuple[re.Match[str], str] | None:
    return next(((found, form) for pattern, form in _compiled() if (found := pattern.fullmatch(text))), None)


class _Translation:
    """The translation of one text. What remains after `MAX_MATCHES` lookups stays in English."""

    def __init__(self, failures: Mapping[str, str]) -> None:
        self._failures = failures
        self._lookups = 0

    def clauses(self, text: str) -> str:
        """One pass from left to right that takes the longest known run of clauses."""
        clauses, start, result, after_known = text.split("; "), 0, "", False
        while start < len(clauses):
            end, known = self._longest(clauses, start)
            if start:
                result += "；" if known or after_known else "; "
            result += known or clauses[start]
            start, after_known = end, bool(known)
        return result

    def _longest(self, clauses: list[str], start: int) -> tuple[int, str]:
        ends = list(range(min(len(clauses), start + _SPAN), start, -1))
        if start < _SPAN and ends[0] < len(clauses):  # an opening clause may quote all the rest
            ends.insert(0, len(clauses))
        for end in ends:
            if known := self._sentence("; ".join(clauses[start:end])):
                return end, known
        return start + 1, ""

    def _sentence(self, text: str) -> str:
        if text in self._failures:
            return self._failures[text]
        self._lookups += 1
        if not text or self._lookups > MAX_MATCHES or (rule := _match(text)) is None:
            return ""
        found, form = rule
        parts = {name: self._part(name, value) for name, value in found.groupdict("").items()}
        return _EMPTY.sub("", form.format(**parts))

    def _part(self, name: str, value: str) -> str:
        if name in {"what", "why"}:
            return self.clauses(value)
        if name == "causes":
            return "、".join(localize(label("cause", item.strip()), "zh") for item in value.split(","))
        return localize(label(_NAMED[name], value), "zh") if name in _NAMED else value
