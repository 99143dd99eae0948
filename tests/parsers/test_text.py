"""No text makes a parser of logs, Slurm's output or sbatch scripts crash or take more than linear work."""

import contextlib
from pathlib import PurePath

import pytest

from ciuic.agent.command.progress.log_lines import LogProgress
from ciuic.agent.command.ranks.transcript import Transcript
from ciuic.agent.command.sbatch.failures import StepFailures, reported_failure
from ciuic.agent.diagnostics.stacks import parse_faulthandler
from ciuic.formats.slurm_reasons import depends_on_size, subject_of
from ciuic.slurm.limits.demand import amount_of, minutes_of
from ciuic.slurm.limits.site import installed_gpus, parse_partitions
from ciuic.slurm.sbatch import header, options, review
from ciuic.slurm.sbatch.concealed import conceal_script
from ciuic.slurm.sbatch.resources import job_settings
from ciuic.slurm.scheduler.nodes import parse_sinfo
from ciuic.slurm.scheduler.squeue import parse_sacct, parse_scontrol, parse_squeue
from ciuic.supervisor.core.detect.slurm_output import explain_job, node_by_number, slurms_own
from ciuic.system import hostlist
from tests.parsers.mutations import TooMuchWorkError, bounded_work, damaged, pumped


def sbatch_header(text):
    with contextlib.suppress(header.UnmatchedQuoteError, options.NotAnOptionError, options.MissingValueError):
        given = options.values(options.parse(header.directive_words(text)))
        return list(review.refusals(given, "", PurePath("job.sh"))), job_settings(given, lambda _: "")


def sbatch_body(text):
    StepFailures(text)
    conceal_script(text, {})
    return list(review.refusals({}, text, PurePath("job.sh"))) + list(review.remarks({}, text))


def partition_limits(text):
    values = [value for record in parse_partitions(text) for value in record.values()]
    return [(minutes_of(value), amount_of(value), installed_gpus(value)) for value in values]


def pending_reason(text):
    return subject_of(text), depends_on_size(text)


def job_output(text):
    lines = slurms_own(text.split("\n"))
    node_by_number(lines, ("n1", "n2"))
    return explain_job(lines)


def launcher_output(text):
    transcript = Transcript()
    for line in text.split("\n"):
        transcript.add(line)
    return transcript.blame


def progress(text):
    reader = LogProgress()
    return [mark for line in text.split("\n") if (mark := reader.read(line))]


SAMPLES = {
    hostlist.expand: "n[1-3,07],gpu[1-2]-[0-1],login",
    parse_squeue: "12|PENDING|(Resources)|n[1-2],m3|job|tag\n13|CANCELLED by 5|None||a|\n",
    parse_sacct: "12|CANCELLED by 1000|0:15|n[1-2]|job\n",
    parse_scontrol: "JobId=12 JobName=a JobState=RUNNING Reason=None ExitCode=0:0 NodeList=n[1-2]\n",
    parse_sinfo: "n1|idle~|main*|none\nn2|drained*|main*|Prolog error\n",
    partition_limits: "PartitionName=a MaxTime=2-00:00:00 MaxMemPerNode=1.50T Gres=gpu:a100:8(S:0-1),gpu:2\n",
    pending_reason: "PENDING: QOSMaxGRESPerJob, Job's QOS not permitted to use this partition (a allows b)",
    reported_failure: "srun: error: n1: tasks 0-1,3: Exited with exit code 1",
    job_output: (
        "srun: error: eio_handle_mainloop: missing step on node 1\n"
        "slurmstepd-n1: error: *** JOB 5 ON n1 CANCELLED AT 2026-01-01T10:00:00 DUE TO TIME LIMIT ***\n"
    ),
    launcher_output: (
        "0: [rank1]: ValueError: x\nrun.sh: line 3: 41 Killed\n"
        "elastic/api.py:8] failed (exitcode: -9) local_rank: 1 (pid: 41) of binary\n"
    ),
    progress: (
        "Epoch 1:  5%|#   | 5/100 [00:01<00:19, 5.0it/s, loss=2.5]\n{'loss': 2.5, 'step': 6}\n"
        " iteration 7/ 100 | lm loss: 1.5E+00 |\n"
    ),
    parse_faulthandler: 'Current thread 0x00007f (most recent call first):\n  File "a.py", line 3 in main\n',
    sbatch_header: (
        "#!/bin/bash\n#SBATCH -N2 --ntasks-per-node 4 --gres=gpu:a100:4 -t 1-12:00:00\n"
        '#SBATCH -J "a \\"b" -w n[1-2] --signal=B:USR1@90 -o \'x\' # note\n'
    ),
    sbatch_body: (
        '#!/bin/bash\n#SBATCH --export=A=1,B=2\nif [ -z "$SLURM_JOB_ID" ]; then sbatch $0; fi\n'
        'export A="b"; echo -n "c" \\\n  # d\nsrun -N1 python a.py || true; /bin/sbatch next.sh\n'
    ),
}
each_parser = pytest.mark.parametrize("parse", SAMPLES, ids=lambda parse: parse.__name__)


def failures(parse, texts):
    found = {}
    for text in texts:
        try:
            with bounded_work():
                parse(text)
        except (Exception, TooMuchWorkError) as error:
            found.setdefault(repr(error)[:60], text[:300])
    return found


@each_parser
@pytest.mark.parametrize("count", [200, pytest.param(10_000, marks=pytest.mark.slow)])
def test_damaged_text_is_read_or_refused(parse, count):
    assert parse(SAMPLES[parse]), "the sample must reach the parser's rules"
    assert not failures(parse, damaged(SAMPLES[parse], count))


@each_parser
@pytest.mark.timeout(900)  # `bounded_work` is the check
@pytest.mark.parametrize("count", [4, pytest.param(150, marks=pytest.mark.slow)])
def test_repetition_takes_linear_work(parse, count):
    assert not failures(parse, pumped(SAMPLES[parse], count))
