"""Installs and removes the supervisor's systemd unit."""

import os
import pwd
import re
import stat
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from ciuic.messages import Message
from ciuic.messages.language import current_language
from ciuic.system import files

NAME = "ciuic-supervisor"
_TEMPLATES = Path(__file__).parents[1]
_BOOTED = Path("/run/systemd/system")
_SPECIAL = re.compile(r"""[\s%$"'\\]""")  # systemd would split or expand these
_ENVIRONMENT_FILE = Path("/etc/ciuic/supervisor.env")
_CREDENTIAL_DIRECTORIES = 251  # the first systemd whose LoadCredential= takes a directory


class UnitError(Exception):
    """The unit cannot be installed or removed."""


@dataclass(frozen=True, kw_only=True)
class Unit:
    """A user unit, or a system unit under `prefix`. With `destdir`, files are staged and systemd is not changed."""

    system: bool
    prefix: Path
    destdir: Path | None

    @property
    def path(self) -> Path:
        folder = self.prefix / "lib/systemd/system" if self.system else user_config() / "systemd/user"
        return self._staged(folder / f"{NAME}.service")

    @cached_property
    def has_credentials(self) -> bool:
        """Whether secrets are one file each. Otherwise they are lines of an environment file."""
        return self.system and (_systemd_version() or _CREDENTIAL_DIRECTORIES) >= _CREDENTIAL_DIRECTORIES

    @property
    def secrets(self) -> Path:
        if self.has_credentials:
            return Path("/etc/ciuic/credentials")
        return _ENVIRONMENT_FILE if self.system else user_config() / "ciuic/supervisor.env"

    @property
    def systemctl(self) -> str:
        return "systemctl" if self.system else "systemctl --user"

    def install(self, root: Path, run_as: str) -> str:
        """Write the unit for the runs in `root`, replacing an earlier one. Returns a system unit's user."""
        if run_as and not self.system:
            raise UnitError(Message("unit.run_as_needs_system"))
        user = self._user(run_as) if self.system else ""
        content = self._render(root, user)
        if self.destdir is None and not _may_be_directory(root, for_another_user=self.system):
            raise UnitError(Message("unit.no_root", root=root))
        if self.has_credentials:
            self._staged(self.secrets).mkdir(parents=True, exist_ok=True)
            self._staged(self.secrets).chmod(0o700)
        elif self.system:
            self._staged(self.secrets).parent.mkdir(parents=True, exist_ok=True)
            self._staged(self.secrets).touch(mode=0o600)
            self._staged(self.secrets).chmod(0o600)
        self.path.parent.mkdir(parents=True, exist_ok=True)
        files.replace_file(self.path, content.encode())
        self._call("daemon-reload")
        return user

    def uninstall(self) -> None:
        """Stop the service and remove its unit."""
        if not self.path.exists():
            raise UnitError(Message("unit.not_installed", path=self.path))
        self._call("disable", "--now", NAME)
        self.path.unlink()
        self._call("daemon-reload")

    def _render(self, root: Path, user: str) -> str:
        script = Path(sys.executable).with_name("ciuic")
        for value in (str(root), str(script), user):
            if _SPECIAL.search(value) or not value.isprintable():
                raise UnitError(Message("unit.special_characters", value=repr(value)))
        program = script if script.exists() else f"{sys.executable} -P -m ciuic"
        values = {
            "RequiresMountsFor": root,
            "WorkingDirectory": root,
            "Environment=CIUIC_ROOT": root,
            "ExecStart": f"{program} supervise",
            "User": user,
        }
        template = _TEMPLATES / ("supervisor.service" if self.system else "supervisor-user.service")
        lines = re.compile(f"^({'|'.join(values)})=.*", re.MULTILINE)
        content = lines.sub(lambda line: f"{line[1]}={values[line[1]]}", template.read_text("utf-8"))
        if not self.has_credentials:
            content = re.sub(r"(?m)^#.*\nLoadCredential=.*\n#.*\n", "", content)
        return re.sub(r"(?m)^Environment=PATH=.*\n", lambda _: "".join(_shell_variables()), content)

    def _user(self, run_as: str) -> str:
        try:
            user = run_as or os.environ.get("SUDO_USER") or pwd.getpwuid(os.getuid()).pw_name
            if self.destdir is None:
                user = (pwd.getpwuid(int(user)) if user.isdecimal() else pwd.getpwnam(user)).pw_name
        except KeyError:
            raise UnitError(Message("unit.unknown_user", user=run_as or os.getuid())) from None
        if user == "root" and not run_as:
            raise UnitError(Message("unit.which_user"))
        return user

    def _staged(self, path: Path) -> Path:
        return path if self.destdir is None else self.destdir.joinpath(*path.absolute().parts[1:])

    def _call(self, *arguments: str) -> None:
        command = [*self.systemctl.split(), *arguments]
        if self.destdir is None and _BOOTED.is_dir() and subprocess.run(command, check=False).returncode:
            raise UnitError(Message("unit.systemctl_failed", command=" ".join(command), path=self.path))


def _may_be_directory(root: Path, *, for_another_user: bool) -> bool:
    """On NFS with root_squash, root cannot see into a directory that the service's user can."""
    try:
        return stat.S_ISDIR(root.stat().st_mode)
    except PermissionError:
        if for_another_user:
            return True
        raise
    except (FileNotFoundError, NotADirectoryError):
        return False


def slurm_variables() -> dict[str, str]:
    """What lets the service find Slurm as this shell does; "" for a variable that is not set."""
    path = ":".join(item for item in os.environ.get("PATH", "").split(":") if item.startswith("/"))
    conf = os.environ.get("SLURM_CONF", "")
    return {
        "PATH": path,
        "SLURM_CONF": conf and str(Path(conf).absolute()),
        "SLURM_CONF_SERVER": os.environ.get("SLURM_CONF_SERVER", ""),
    }


def _shell_variables() -> Iterator[str]:
    """The same, and the language, as lines of a unit."""
    for name, value in (slurm_variables() | {"CIUIC_LANG": current_language()}).items():
        if not value.isprintable():
            raise UnitError(Message("unit.special_characters", value=repr(value)))
        if value:
            escaped = re.sub(r'["\\]', r"\\\g<0>", value).replace("%", "%%")
            yield f'Environment="{name}={escaped}"\n'


def _systemd_version() -> int:
    """0 if it cannot be asked."""
    try:
        done = subprocess.run(["systemctl", "--version"], capture_output=True, timeout=10, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return 0
    found = re.match(rb"systemd (\d+)", done.stdout)
    return int(found[1]) if found else 0


def user_config() -> Path:
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
