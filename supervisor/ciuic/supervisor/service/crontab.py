"""Installs and removes the entry of cron or scrontab that starts the supervisor whenever none is running."""

import os
import pwd
import re
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path

from ciuic.formats import privacy
from ciuic.formats.layout import Root
from ciuic.messages import Message
from ciuic.messages.language import current_language
from ciuic.supervisor.service.unit import NAME, UnitError, slurm_variables, user_config
from ciuic.system import files
from ciuic.system.installation import module_command

_ASK_S = 60.0
# With the options above it, also after Slurm has disabled these lines.
_ENTRY = re.compile(rf"(?m)^(?:(?:#DISABLED: )?#SCRON.*\n)*.* # {NAME}\n")
# Slurm lets a running job finish when the table changes; `singleton` makes its successor wait for it.
_JOB = f"--job-name={NAME} --dependency=singleton --output=/dev/null"
# The entry only names this script, because cron limits the length of a line.
_SCRIPT = """\
# Written by `ciuic service install`. Starts the supervisor unless one is running.
umask 027
command exec >>{log} 2>&1
# Jobs inherit these limits.
ulimit -Sl "$(ulimit -Hl)"
ulimit -Sn 65536 2>/dev/null || ulimit -Sn "$(ulimit -Hn)"
# An empty environment, so that nothing of a scrontab job reaches the jobs that the supervisor submits.
exec /usr/bin/env -i {command}
"""


def log_of(root: Path) -> Path:
    return Root(path=root).supervisor(os.getuid()).path / "supervisor.log"


@dataclass(frozen=True)
class Crontab:
    """This user's table. `program` is crontab or scrontab."""

    program: str

    @property
    def script(self) -> Path:
        return user_config().absolute() / f"ciuic/supervisor-{self.program}.sh"

    @property
    def secrets(self) -> Path:
        return self.script.with_name("supervisor.env")

    def install(self, root: Path, job_options: str = "") -> None:
        """Add the entry for the runs in `root`, replacing an earlier one."""
        if not root.is_dir():
            raise UnitError(Message("unit.no_root", root=root))
        entry, table = self._entry(job_options), self._read()
        privacy.make_supervisor_dir(Root(path=root))
        self.script.parent.mkdir(parents=True, exist_ok=True)
        before, script = files.read_bytes(self.script), os.fsencode(self._script(root))
        # The table comes first: if it is refused, an earlier installation stays as it was.
        if _ENTRY.findall(table) != [entry]:  # Slurm resubmits every entry of a table that is written
            self._write(_ENTRY.sub("", table) + entry)
        if script != before:  # a running supervisor holds a lock on this file
            files.replace_file(self.script, script)

    def uninstall(self) -> None:
        """Remove the entry. A running supervisor continues."""
        rest, found = _ENTRY.subn("", self._read())
        if not found:
            raise UnitError(Message("unit.no_entry", program=self.program))
        self._write(rest)
        self.script.unlink(missing_ok=True)

    def _entry(self, job_options: str) -> str:
        # Versions of cron differ on backslashes, and scrontab expands $NAME even between quotes.
        if re.search(r"[\\$]", str(self.script)) or not f"{self.script}{job_options}".isprintable():
            value = repr(f"{self.script} {job_options}".strip())
            raise UnitError(Message("unit.entry_characters", value=value, program=self.program))
        line = f"* * * * * /bin/sh {shlex.quote(str(self.script))} # {NAME}\n"
        if self.program == "crontab":
            return line.replace("%", r"\%")
        memory = [] if re.search(r"--mem(-per-cpu)?[= ]", job_options) else ["--mem=1G"]
        return " ".join(["#SCRON", _JOB, *memory, *job_options.split()]) + f"\n{line}"

    def _script(self, root: Path) -> str:
        user = pwd.getpwuid(os.getuid()).pw_name
        variables = {
            "HOME": Path.home(),
            "USER": user,
            "LOGNAME": user,
            "CIUIC_LANG": current_language(),
            **slurm_variables(),
        }
        variables["LD_LIBRARY_PATH"] = os.environ.get("LD_LIBRARY_PATH", "")  # a module's Python may need it
        start = module_command(
            "ciuic.supervisor.service.cron_start", root, log_of(root), self.secrets, self.script
        )
        command = [*(f"{name}={value}" for name, value in variables.items() if value), *start]
        return _SCRIPT.format(log=shlex.quote(str(log_of(root))), command=shlex.join(command))

    def _read(self) -> str:
        table = self._call("-l", harmless="no crontab for")
        return table if table.endswith("\n") or not table else f"{table}\n"

    def _write(self, table: str) -> None:
        self._call("-" if table else "-r", table)

    def _call(self, option: str, table: str = "", harmless: str = "") -> str:
        """The output. Any failure but a `harmless` one raises, so an unread table is never overwritten."""
        command = [self.program, option]
        try:
            done = subprocess.run(
                command,
                input=os.fsencode(table),
                capture_output=True,
                env={**os.environ, "LC_ALL": "C"},
                timeout=_ASK_S,
                check=False,
            )
        except FileNotFoundError:
            raise UnitError(Message("unit.no_program", program=self.program)) from None
        except subprocess.TimeoutExpired:
            raise UnitError(Message("doctor.client_timeout", command=self.program, seconds=_ASK_S)) from None
        if not done.returncode:
            return os.fsdecode(done.stdout)
        said = " ".join((done.stderr + done.stdout).decode(errors="replace").split())
        if harmless and harmless in said:
            return ""
        advice = Message("unit.enable_scrontab") if "scrontab is disabled" in said else said
        raise UnitError(Message("unit.table_failed", command=" ".join(command), error=advice))
