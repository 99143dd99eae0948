"""`ciuic service install --cron` and `--scrontab`. tests/cluster/test_scrontab.py runs the real scrontab."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ciuic.formats.layout import Root
from ciuic.supervisor.adapters.leadership import current_holder, take
from ciuic.supervisor.service.cron_start import variables
from ciuic.supervisor.service.crontab import log_of
from ciuic.system.files import FileLock
from tests.cluster.site.build import CONTAINED
from tests.commands import run_ciuic
from tests.harness.harness import Harness
from tests.waiting import wait_for

AWKWARD = "100% 团队's"
FAKE = """#!/bin/sh
[ ! -e "$0.fails$1" ] || { cat "$0.fails$1" >&2; exit 1; }
case $1 in
  -l) cat "$0.table" 2>/dev/null || { echo "no crontab for u" >&2; exit 1; } ;;
  -r) rm "$0.table" ;;
  -) cat >"$0.table"; echo >>"$0.writes" ;;
esac
"""
OTHERS = b"MAILTO=me\n# caf\xe9\r\n#SCRON -t 5\n0 3 * * * backup 50\\% # ciuic-supervisor, not ours\n"


class Login:
    """A home directory, and a crontab and scrontab that keep their tables in files."""

    def __init__(self, folder: Path) -> None:
        self.bin, self.home, self.root = folder / "bin", folder / AWKWARD, folder / f"$runs \\ {AWKWARD}"
        for path in (self.bin, self.home, self.root):
            path.mkdir()
        for program in ("crontab", "scrontab"):
            (self.bin / program).write_text(FAKE)
            (self.bin / program).chmod(0o755)
        self.config = self.home / ".config/ciuic"
        self.environment = {"HOME": str(self.home), "PATH": f"{self.bin}:{os.environ['PATH']}"}

    def service(self, *arguments: object) -> subprocess.CompletedProcess:
        return run_ciuic("service", *arguments, env=self.environment | {"CIUIC_ROOT": str(self.root)})


@pytest.fixture
def login(tmp_path):
    return Login(tmp_path)


@pytest.fixture
def harness(tmp_path_factory):
    folder = tmp_path_factory.mktemp("place") / AWKWARD.replace("%", "")  # Slurm refuses it in a root
    with Harness(folder) as made:
        yield made


@pytest.mark.parametrize("kind", ["cron", "scrontab"])
@pytest.mark.parametrize("others", [OTHERS, OTHERS.rstrip(), b""])
def test_other_entries_stay_and_installing_again_changes_nothing(login, kind, others):
    program = login.bin / ("crontab" if kind == "cron" else kind)
    table = program.with_suffix(".table")
    if others:
        table.write_bytes(others)
    for _ in range(2):
        done = login.service("install", f"--{kind}")
        assert done.returncode == 0, done.stderr
    assert program.with_suffix(".writes").read_text() == "\n"
    assert table.read_bytes().startswith(others)
    entry = table.read_bytes().splitlines()[-1].decode()
    assert entry.startswith("* * * * * /bin/sh ")
    assert (r"100\% " if kind == "cron" else "100% ") in entry
    assert login.service("uninstall", f"--{kind}").returncode == 0
    assert table.read_bytes() == OTHERS if others else not table.exists()
    assert list(login.config.iterdir()) == []
    assert "has no entry" in login.service("uninstall", f"--{kind}").stderr


def test_a_disabled_scrontab_entry_is_replaced_with_its_options(login):
    table = login.bin / "scrontab.table"
    assert "not on a network file" in login.service("install", "--scrontab", "--job-options", "-p old").stdout
    assert "--dependency=singleton --output=/dev/null --mem=1G -p old\n" in table.read_text()
    table.write_bytes(
        b"".join(b"#DISABLED: " + line for line in table.read_bytes().splitlines(True)) + OTHERS
    )
    login.service("install", "--scrontab", "--job-options", "--mem-per-cpu=2G")
    options, _ = table.read_bytes().removeprefix(OTHERS).decode().splitlines()
    assert options.startswith("#SCRON --job-name=ciuic-supervisor ")
    assert options.endswith("--output=/dev/null --mem-per-cpu=2G")


@pytest.mark.parametrize(
    ("option", "said", "shown"),
    [
        ("-l", "scrontab: fatal: Unable to contact slurm controller", "Unable to contact"),
        ("-l", "scrontab: fatal: scrontab is disabled on this cluster", "ScronParameters=enable"),
        ("-", "Invalid partition name specified", "Invalid partition"),
    ],
)
def test_a_refusal_changes_nothing(login, option, said, shown):
    (login.bin / "scrontab.table").write_bytes(OTHERS)
    (login.bin / f"scrontab.fails{option}").write_text(said)
    done = login.service("install", "--scrontab")
    assert done.returncode == 1
    assert shown in done.stderr
    assert (login.bin / "scrontab.table").read_bytes() == OTHERS
    assert not list(login.home.rglob("*.sh"))


@pytest.mark.parametrize(
    ("options", "shown"),
    [
        (["--cron", "--scrontab"], "choose one"),
        (["--cron", "--system"], "choose one"),
        (["--cron", "--job-options", "-p x"], "requires --scrontab"),
        (["--scrontab", "--job-options", "-p x\n@daily true"], "control characters"),
        (["--cron", "--root", "/no/such/place"], "is not a directory"),
    ],
)
def test_wrong_options_are_refused(login, options, shown):
    done = login.service("install", *options)
    assert done.returncode
    assert shown in done.stderr
    assert not list(login.bin.glob("*.table"))


@pytest.mark.quick
def test_the_environment_file_is_not_interpreted():
    text = "# A=1\n\nURL=http://h/?a=1&b=$c#d\r\n B = 'x y' \nC=\"\"\nnot a line\nD=it's"
    assert variables(text) == {"URL": "http://h/?a=1&b=$c#d", "B": "x y", "C": "", "D": "it's"}


def test_the_script_starts_one_supervisor_with_its_secrets_and_nothing_of_an_enclosing_job(
    login, harness, processes
):
    assert login.service("install", "--scrontab", "--root", harness.root.path).returncode == 0
    (login.config / "supervisor.env").write_text(f"CIUIC_WECOM_KEY={harness.bot.key}\n")
    start = ["/bin/sh", login.config / "supervisor-scrontab.sh"]
    run = harness.standin(steps=5, start=False)
    job = dict.fromkeys(["SLURM_JOB_ID", "SLURMD_NODENAME", "SRUN_DEBUG", "CUDA_VISIBLE_DEVICES"], "1")
    first = processes.start(start, env=job)
    run.wait_for_end()
    wait_for(lambda: harness.bot.messages, what="the notice, sent with the key of supervisor.env")
    names = {item.partition("=")[0] for item in Path(f"/proc/{first.pid}/environ").read_text().split("\0")}
    assert not names & set(job)
    assert not FileLock(start[1]).acquire()
    assert subprocess.run(start, timeout=60, check=False).returncode == 0
    assert current_holder(harness.root).pid == first.pid
    assert "already" not in log_of(harness.root.path).read_text()
    assert harness.bot.key not in start[1].read_text() + (login.bin / "scrontab.table").read_text()


@pytest.mark.parametrize("holder", ["a supervisor from a terminal", "ours, without the lock of a full root"])
def test_the_script_is_silent_while_there_is_a_supervisor(login, holder):
    login.service("install", "--cron")
    script = login.config / "supervisor-crontab.sh"
    held = take(Root(path=login.root)) if "terminal" in holder else FileLock(script)
    assert "terminal" in holder or held.acquire()
    try:
        done = subprocess.run(["/bin/sh", script], capture_output=True, timeout=60, check=False)
    finally:
        held.release()
    assert (done.returncode, done.stdout, done.stderr, log_of(login.root).read_text()) == (0, b"", b"", "")


@pytest.mark.parametrize(("size", "root"), [(4_999_990, "."), (5_000_000, "missing")])
def test_the_log_file_is_bounded_and_holds_errors_too(tmp_path, size, root):
    log = tmp_path / "log"
    log.write_bytes(b"x" * size)
    done = run_ciuic("supervise", "--once", "--root", tmp_path / root, "--log", log, "--lang", "en")
    assert done.stderr == ""
    assert (tmp_path / "log.1").stat().st_size == size
    assert ("is not a directory" if root == "missing" else "supervises") in log.read_text()


def test_a_log_file_that_cannot_be_written_does_not_stop_the_supervisor(tmp_path):
    done = run_ciuic("supervise", "--once", "--root", tmp_path, "--log", tmp_path / "no/log", "--lang", "en")
    assert done.returncode == 0
    assert "Cannot write the log file" in done.stderr
    assert "supervises" in done.stderr


# cron with tables and a pid file of its own. It and what it starts end with the pid namespace.
PRIVATE_CRON = """
for place in /var/spool/cron/crontabs /run /etc/cron.d; do mount -t tmpfs -o mode=1730 none $place; done
mount --bind /dev/null /etc/crontab
echo '0 3 * * * true' | crontab -
"$@" && crontab -l && cron -f
"""


@pytest.mark.slow
@pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("cron"), reason="needs root and cron (Debian: apt-get install cron)"
)
def test_real_cron_starts_the_supervisor_and_replaces_a_killed_one(login, harness, processes, tmp_path):
    login.config.mkdir(parents=True)
    (login.config / "supervisor.env").write_text(f"CIUIC_WECOM_KEY={harness.bot.key}\n")
    install = [
        sys.executable,
        "-P",
        "-m",
        "ciuic",
        "service",
        "install",
        "--cron",
        "--root",
        harness.root.path,
    ]
    command = [*CONTAINED, "--mount-proc", "sh", "-ec", PRIVATE_CRON, "sh", *install]
    with (tmp_path / "out").open("w") as out:
        environment = os.environ | {"HOME": str(login.home), "XDG_CONFIG_HOME": ""}
        processes.start(command, env=environment, stdout=out)

    def supervisor() -> int:
        """Its pid outside the namespace."""
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):
                if os.fsencode(f"\0supervise\0--root\0{harness.root.path}\0") in path.read_bytes():
                    return int(path.parent.name)
        return 0

    def epoch() -> int:
        return getattr(current_holder(harness.root), "epoch", 0)

    wait_for(lambda: epoch() == 1, 120, "the first supervisor")
    assert "0 3 * * * true\n" in (tmp_path / "out").read_text()
    os.kill(wait_for(supervisor), signal.SIGKILL)
    wait_for(lambda: epoch() == 2, 120, "the second supervisor")
    run = harness.standin(steps=5, start=False)
    run.wait_for_end()
    wait_for(lambda: harness.bot.messages, what="the notice")
