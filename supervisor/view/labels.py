"""Words and colours for people. What machines read (JSON, journal, exit codes) stays English."""

import shutil
import sys
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any

from contract.language import LANGUAGES
from supervisor.core.messages.labels import VERDICTS, word
from supervisor.core.model.verdict import NOTICES

# Run state → (English, Chinese, glyph, style). The style says what the reader should do, not which state it is.
STATES: Mapping[str, tuple[str, str, str, str]] = MappingProxyType(
    {
        "pending": ("Queued", "排队中", "○", "dim"),
        "starting": ("Starting", "启动中", "◔", "dim"),
        "paused": ("Paused by user", "已暂停", "‖", "dim"),
        "running": ("Training", "训练中", "●", "green"),
        "recovering": ("Recovering", "恢复中", "↻", "cyan"),
        "unknown": ("Cannot observe", "无法观测", "?", "yellow"),
        "failed": ("Failed", "已失败", "⚑", "bold magenta"),
        "completed": ("Finished", "已完成", "✔", "dim"),
        "cancelled": ("Cancelled by user", "已取消", "–", "dim"),
    }
)
# Who needs a person first stands first.
ORDER = (
    "failed",
    "unknown",
    "recovering",
    "running",
    "starting",
    "pending",
    "paused",
    "completed",
    "cancelled",
)

UNSAVED = "unsaved"  # training goes on, and none of it is kept: no verdict, and as important as one

TEXTS: Mapping[str, tuple[str, str]] = MappingProxyType(
    {
        "run": ("run", "任务"),
        "state": ("state", "状态"),
        "step": ("step", "步数"),
        "attempt": ("attempt", "作业次数"),
        "checkpoint": ("checkpoint", "检查点"),
        "alerts": ("alerts", "告警"),
        "reason": ("reason", "原因"),
        "rank": ("rank", "rank"),
        "node": ("node", "节点"),
        "phase": ("phase", "阶段"),
        "count": ("ranks", "数量"),
        "loss": ("loss", "损失"),
        "tokens-per-s": ("tokens/s", "token/秒"),
        "over-steps": ("(steps {first} to {last})", "（第 {first} 到 {last} 步）"),
        "job": ("job", "作业号"),
        "nodes": ("nodes", "节点"),
        "generations": ("generations", "启动次数"),
        "valid": ("valid", "有效"),
        "where": ("where", "位置"),
        "local": ("here", "本地"),
        "mirror": ("mirror", "镜像"),
        "backup": ("backup", "备份"),
        "copy": ("{kind}: step {step} at {where}", "{kind}：第 {step} 步，{where}"),
        "copy-behind": ("something newer waits since {age}", "有更新的检查点已等待 {age}"),
        "unreadable": ("{where} cannot be read: {why}", "无法读取 {where}：{why}"),
        "none": ("No runs under {place}.", "{place} 下没有任务。"),
        "watching": (
            "Supervisor: pid {pid} on {host} since {since}",
            "看护进程：{host} 上的 pid {pid}，始于 {since}",
        ),
        "unwatched": (
            "No supervisor is running for {place}; start one with: {ciuic} supervise --root {quoted}",
            "{place} 没有看护进程在运行；启动：{ciuic} supervise --root {quoted}",
        ),
        "stale": (
            "nobody watches this run (no supervisor on this machine); its last record is {age} old",
            "没有看护进程在看这个任务（本机上没有）；最近的记录写于 {age}前",
        ),
        "alert-counts": (
            "{sent} sent, {pending} pending, {failed} failed",
            "已发 {sent}，待发 {pending}，失败 {failed}",
        ),
        "since": ("for", "已持续"),
        "since-when": ("for {age}, since {at}", "已 {age}（自 {at} 起）"),
        "left": ("left", "还需"),
        "untold": ("alerts that never arrived: {count}", "未送达的告警：{count} 条"),
        "acknowledged": (
            "Acknowledged by {by} at {at}: not told again until it is over",
            "{by} 已于 {at} 确认：解决前不再重复通知",
        ),
        "silenced": ("Silenced by {by} until {until}", "{by} 已静默到 {until}"),
        "request-open": ("Asked by {by} and not done yet: {what}", "{by} 已请求、尚未完成：{what}"),
        "own-checkpoints": (
            "The run's own program writes its checkpoints, and ciuic cannot verify them. The newest: step {step}, {path}",
            "检查点由任务自己的程序写入，ciuic 无法校验。最新的：第 {step} 步，{path}",
        ),
        "held-back": ("Held back: {why}, next in {wait}", "暂缓发送：{why}，{wait}后发下一条"),
        "no-alerts": ("Alerts are not delivered: {why}", "告警未送达：{why}"),
        "delivered": ("{name}: delivered", "{name}：已送达"),
        "not-delivered": ("{name}: NOT delivered: {why}", "{name}：未送达：{why}"),
        "no-receiver": (
            "[alerts] names no receiver: nobody will be told anything",
            "[alerts] 中没有接收方：不会通知任何人",
        ),
        "exported": (
            "step {step}, {size:,.1f} MB in {dtype}, {tokenizer}: {path}",
            "第 {step} 步，{size:,.1f} MB（{dtype}），{tokenizer}：{path}",
        ),
        "with-tokenizer": ("with its tokenizer", "含分词器"),
        "no-tokenizer": (
            "without tokenizer files (the data is plain bytes)",
            "不含分词器文件（数据是纯字节）",
        ),
        "observed": (
            "Only observed (observe_only): judged and told, nothing is done",
            "只观察（observe_only）：只判断和通知，不处理",
        ),
        "alone": (
            "Left alone (label ciuic.io/watchdog = false): a fault is neither told nor restarted",
            "不看护（标签 ciuic.io/watchdog = false）：出故障时不通知，也不重启",
        ),
        "passed-over": (
            "Settings that another version of ciuic wrote, without effect in this one: {keys}",
            "由另一版本的 ciuic 写入、在当前版本中不起作用的设置：{keys}",
        ),
        "damaged": ("The journal has a damaged line, skipped: {what}", "运行日志有损坏的行，已跳过：{what}"),
        "no-checkpoints": ("There is no checkpoint yet.", "还没有检查点。"),
        "size": ("size", "大小"),
        "age": ("age", "多久前"),
        "val_loss": ("val loss", "验证损失"),
        UNSAVED: ("Not saving", "存盘失败"),
        "save-problem": ("Checkpoints cannot be written: {why}", "检查点无法写入：{why}"),
        "queue-silent": (
            (
                "The supervisor has not been able to ask the queue since {at}: {why}. It restarts in place; no job is"
                " submitted or ended before the queue answers."
            ),
            "看护进程自 {at} 起无法查询作业队列：{why}。原地重启照常；队列应答之前不会提交或取消作业。",
        ),
        "now": ("Now: {text}", "现在：{text}"),
        "next": ("Next: {text}", "接下来：{text}"),
        "once-supervised": (
            "{what}; once a supervisor runs: {ciuic} supervise --root {root}",
            "{what}；需要先启动看护进程：{ciuic} supervise --root {root}",
        ),
        "yours": (
            "nothing restarts it, it is only observed (observe_only): end its job and start it again yourself",
            "只观察（observe_only），不会自动重启：请自行结束作业并重新启动",
        ),
        "yours-alone": (
            "nothing restarts it, its label switches the supervisor off: {ciuic} cancel {run}, then {ciuic} resume {run}",
            "标签关闭了看护，不会自动重启：先 {ciuic} cancel {run}，再 {ciuic} resume {run}",
        ),
        "nothing": ("nothing to do", "无需操作"),
        "slurm-silent": (
            "Slurm does not answer ({why}): this is told from the files alone",
            "Slurm 没有应答（{why}）：以上只根据文件",
        ),
        "held": (
            "somebody must release the job, or cancel it: {ciuic} cancel {run}",
            "需要有人放行作业，或取消：{ciuic} cancel {run}",
        ),
        "never-starts": (
            (
                "as it was asked for the job never starts: cancel it ({ciuic} cancel {run}), or ask for fewer nodes or less"
                " time (cancel it, then {ciuic} resume {run} --set job.nodes=N)"
            ),
            (
                "按现在的要求作业永远不会开始：取消（{ciuic} cancel {run}），或减少节点或时限"
                "（先取消，再 {ciuic} resume {run} --set job.nodes=N）"
            ),
        ),
        "resume": (
            "nothing by itself; to go on: {ciuic} resume {run}",
            "不会自行继续；要继续：{ciuic} resume {run}",
        ),
        "fix-checkpoint": (
            "see what is wrong with each checkpoint: {ciuic} checkpoints {run} --verify; then: {ciuic} resume {run}",
            "先看每个检查点有什么问题：{ciuic} checkpoints {run} --verify；然后：{ciuic} resume {run}",
        ),
        "fix": ("mend the cause, then: {ciuic} resume {run}", "排除原因后执行 {ciuic} resume {run}"),
        "Submit": ("submit an attempt", "提交作业"),
        "Prepare": ("restart in place", "原地重启"),
        "Go": ("start the workers", "启动 worker"),
        "PassOn": ("pass on what was set", "下发设置"),
        "TakeEvidence": ("keep where the workers stand", "保存现场证据"),
        "SaveAndLeave": ("save and leave", "保存并离开"),
        "Cancel": ("end the job", "结束作业"),
        "CloseAttempt": ("record the job's end", "记录作业结束"),
        "Reconfigure": ("change the settings", "修改配置"),
        "SetState": ("record the state", "记录状态"),
        "SetBounds": ("roll back", "回滚"),
        "Answer": ("answer a request", "答复请求"),
        "Tell": ("tell people", "通知"),
        "Wait": ("wait", "等待"),
    }
)


def command_name() -> str:
    """How the reader can call us: `ciuic` where it is on PATH, else the path of this environment's."""
    return "ciuic" if shutil.which("ciuic") else str(Path(sys.executable).parent / "ciuic")


def text(key: str, lang: str, **values: object) -> str:
    return TEXTS[key][LANGUAGES.index(lang)].format(**values)


def state_label(state: str, lang: str) -> str:
    """Glyph and word of a run's state."""
    english, chinese, glyph, _ = STATES.get(state, STATES["unknown"])
    return f"{glyph} {chinese if lang == 'zh' else english}"


def headline(facts: Mapping[str, Any], lang: str) -> tuple[str, str]:
    """What a run is in two words, and their style: its trouble, if it has one that nobody answers yet, else its state."""
    state, trouble = facts["state"], facts.get("trouble")
    if state == "running" and not trouble and facts.get("save_problem"):
        return f"◆ {text(UNSAVED, lang)}", "yellow"
    if not trouble or state != "running":
        return state_label(state, lang), state_style(state)
    failed = trouble not in NOTICES
    said = word(VERDICTS, trouble, lang)
    return f"{'✖' if failed else '◆'} {said[0].upper()}{said[1:]}", "bold red" if failed else "yellow"


def state_style(state: str) -> str:
    return STATES.get(state, STATES["unknown"])[3]
