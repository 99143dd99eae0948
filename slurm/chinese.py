"""What `check` and `submit` say, in Chinese. Data only; the English stands in the commands."""

from collections.abc import Mapping
from types import MappingProxyType

from contract.config.chinese import LONG_RECORDS
from contract.language import Book
from contract.models.chinese import MODELS

_SUBMISSION: Mapping[str, str] = MappingProxyType(
    {
        "{recipe}: in order: {nodes} × {ranks} workers, executor {executor}": (
            "{recipe}：没有问题：{nodes} × {ranks} 个 worker，执行方式 {executor}"
        ),
        "{place}: no run can be created: {why}": "{place}：无法创建任务：{why}",
        "{run} is created; whether it is in the queue the supervisor finds out: {why}": (
            "{run} 已创建；是否已进入队列由看护进程查明：{why}"
        ),
        "{run} is created, but not in the queue: {why}": "{run} 已创建，但没有进入队列：{why}",
        "the supervisor submits it, directory {path}": "由看护进程提交，目录 {path}",
        "job {job}, directory {path}": "作业 {job}，目录 {path}",
        "waits for Slurm, for {seconds} s at most": "等待 Slurm，最多 {seconds} 秒",
        "an earlier submission of this attempt is still at work": "这次作业先前的一次提交还在进行",
        "the submission gave no answer within {seconds} s": "{seconds} 秒内提交没有应答",
        "the submission could not be started: {why}": "无法启动提交程序：{why}",
        "the submitter ended with {code}: {why}": "提交程序以 {code} 退出：{why}",
        "the submitter gave no reason": "提交程序没有说明原因",
        "no output": "没有输出",
        "it was never handed in": "从未提交",
        "its submission is still at work": "提交仍在进行",
        "no process of it is on this machine": "本机上没有它的进程",
        "it was started on {host}, which cannot be looked at from here": "它在 {host} 上启动，从这里看不到",
        "no job with the comment {tag}": "没有注释为 {tag} 的作业",
        "Slurm gave no answer": "Slurm 没有应答",
    }
)
_DRY_RUN: Mapping[str, str] = MappingProxyType(
    {
        'executor = "local": no sbatch script. On this machine, in the background, through submitit:': (
            'executor = "local"：没有 sbatch 脚本。在本机后台，由 submitit 启动：'
        ),
        "  {n} node agent: {command}": "  {n} 个节点代理：{command}",
        "  {n} node agents: {command}": "  {n} 个节点代理：{command}",
        "  {n} worker: {command}": "  {n} 个 worker：{command}",
        "  {n} workers: {command}": "  {n} 个 worker：{command}",
        "  at most {minutes} min": "  最多 {minutes} 分钟",
    }
)
_PLOT: Mapping[str, str] = MappingProxyType(
    {
        "{kind}, {n} groups, {tokens} tokens": "{kind}，{n} 个参数组，{tokens} 个 token",
        "from {tokens} tokens on the loss speeds annealing up or down ({least} to {most} times); drawn at its usual speed": (
            "从第 {tokens} 个 token 起，退火速度随损失变化（{least} 到 {most} 倍）；图中按常速画"
        ),
    }
)
_DOUBTS: Mapping[str, str] = MappingProxyType(
    {
        "warning: job.command: {program} is no program on this machine; workers that lack it too cannot start": (
            "警告：job.command：本机上没有程序 {program}；节点上也没有的话，worker 无法启动"
        ),
        "warning: job.command: {path} was not found; give its path from here": (
            "警告：job.command：找不到 {path}；请给出从当前目录出发的路径"
        ),
        "warning: these are the rates of ciuic's trainer, not those of your [job] command": (
            "警告：这是 ciuic 自带训练程序的学习率，不是你的 [job] command 的"
        ),
        "warning: job.export: {name} is not set here, so workers will not have it": (
            "警告：job.export：这里没有设置 {name}，worker 得不到它"
        ),
        "warning: checkpoint.interval_steps: {n} is more than the run's {steps} steps; a failure loses all of them": (
            "警告：checkpoint.interval_steps：{n} 超过任务的 {steps} 步；一次故障就会丢失全部进度"
        ),
        "warning: {key}: {why}": "警告：{key}：{why}",
        (
            "warning: optimizer.lr: not set, and the default learning rate of {rate} is meant for a tiny model trained from scratch; "
            "fine-tuning usually needs 1e-5 to 1e-4"
        ): "警告：optimizer.lr：未设置；默认学习率 {rate} 只适合从头训练的小模型，微调通常使用 1e-5 到 1e-4",
        "warning: schedule.warmup: the warm-up of {n} steps does not end within the run's {steps} steps": "警告：schedule.warmup：预热需要 {n} 步，而任务总共只有 {steps} 步",
        "warning: schedule.length: the learning rate is at its minimum after {n} of {steps} steps": "警告：schedule.length：任务共 {steps} 步，学习率在第 {n} 步就降到最低",
        "warning: job.environment: {name} is not set here; unless the node sets it, it is not expanded": "警告：job.environment：本机未设置 {name}；若节点上也未设置，则不会展开",
        "warning: job.command: ${name} is passed literally; use `bash -c` to expand it on the node": "警告：job.command：${name} 将原样传入；如需在节点上展开，请使用 `bash -c`",
        "warning: job.sbatch: ${name} is passed literally, as in an #SBATCH line": "警告：job.sbatch：${name} 将原样传入，与 #SBATCH 行相同",
    }
)
_SUMMARY: Mapping[str, str] = MappingProxyType(
    {
        "model: {family}, parameters are counted when training starts": "模型：{family}，参数量在训练开始时统计",
        "model: {family}, {n} parameters": "模型：{family}，参数量 {n}",
        "model: {family}, {n} parameters ({active} active per token)": "模型：{family}，参数量 {n}（每个 token 激活 {active}）",
        "precision: {dtype}": "精度：{dtype}",
        "ZeRO stage: {stage}": "ZeRO 阶段：{stage}",
        "batch: {n} sequences of {length} tokens (micro-batch {micro} × accumulation {steps} × ranks {ranks})": (
            "批量：{n} 条序列，每条 {length} 个 token（micro-batch {micro} × 梯度累积 {steps} × rank 数 {ranks}）"
        ),
        "length: {steps} steps, {tokens} tokens": "训练量：{steps} 步，{tokens} 个 token",
        "{length} (epochs: {epochs})": "{length}（{epochs} 个 epoch）",
        "optimizer: {name}, betas {first} and {second}, weight decay {decay}, gradient clipping {clipping}": (
            "优化器：{name}，betas {first} 和 {second}，权重衰减 {decay}，梯度裁剪 {clipping}"
        ),
        "learning rate: {rate}": "学习率：{rate}",
        "{value} (default)": "{value}（默认值）",
        "schedule: {kind}, {warmup}, final rate {rate}": "学习率调度：{kind}，{warmup}，最终学习率 {rate}",
        "{shape} warm-up over {n} steps": "{shape} 预热 {n} 步",
        "{warmup} (layer-wise)": "{warmup}（逐层）",
        "no warm-up": "无预热",
    }
)

SUBMISSION = Book(_SUBMISSION, _DRY_RUN, _PLOT, _DOUBTS, MODELS, LONG_RECORDS)
SUMMARY = Book(_SUMMARY)
