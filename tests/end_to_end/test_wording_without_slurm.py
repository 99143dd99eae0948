"""What a run without Slurm shows never speaks of Slurm or a queue."""

import re
import signal
import sys

import pytest

from ciuic.formats.journal import events as ev
from ciuic.system.process_tree import arguments_of, send
from tests.end_to_end.test_several_nodes import COUNTER, Job

MISPLACED = re.compile(
    r"slurm|sbatch|scancel|scontrol|sacct|srun|--mem\b|queue|scheduler|partition|resubmit|ciuic submit"
    r"|排队|队列|调度器|分区|重新提交|重投|作业号|（node-failure）|失联：节点 \S+ 失联",
    re.IGNORECASE,
)


@pytest.mark.slow
@pytest.mark.parametrize(("count", "language"), [(1, "en"), (1, "zh"), (2, "en"), (2, "zh")])
def test_a_lost_node_a_pause_and_a_failure_for_good(harness, count, language):
    (harness.project / "train.py").write_text(f"{COUNTER}\nos.kill(os.getpid(), signal.SIGKILL)")
    settings = ["checkpoint.resume=self", f"alerts.wecom.language={language}"]
    job, shown = Job(harness, sys.executable, "train.py", count=count, settings=settings), []
    variables = f"CIUIC_LANG={language} NODE_RANK={{rank}} NNODES={{count}}"

    def show(*verbs):
        for verb in verbs:
            done = harness.ciuic(verb, "job", "--lang", language, check=False)
            assert done.returncode != 2, done.stderr
            shown.extend([done.stdout, done.stderr])

    def end():
        assert job.exit_codes() == [77] * count
        shown.extend(node.output() for node in job.nodes.values())

    first, second = harness.gate(7, attempt=1, generation=1), harness.gate(12)
    job.start(variables=variables)
    job.reach(first)
    job.wait(lambda: job.run.events(ev.GenerationWent), "the record of the start")
    agents = [item for item in job.nodes[0].processes() if "ciuic.agent" in arguments_of(item.pid)]
    send(agents[0], signal.SIGKILL)
    job.reach(second)
    show("status")
    person = harness.container("env", f"CIUIC_LANG={language}", job.words[0], "pause", "job")
    job.asked()
    second.open()
    assert person.exit_code() == 0
    end()
    show("status", "resume", "status")
    job.start(variables=variables)
    end()
    show("status", "explain", "logs", "cancel")
    report = harness.folder / "report.html"
    harness.ciuic("report", "job", "--lang", language, "-o", report)
    page = re.sub(r"<(style|script).*?</\1>|<[^>]*>", "\n", report.read_text(), flags=re.DOTALL)
    lines = "\n".join([*shown, person.output(), page, *harness.bot.texts()]).splitlines()
    assert [line for line in lines if MISPLACED.search(line)] == []
