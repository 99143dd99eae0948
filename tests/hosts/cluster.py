"""Five user-mode Linux guests on a bridge, in a network namespace that has no other link."""

import compileall
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.cleanup import afterwards, processes_with
from tests.cluster.site.build import SiteError, require
from tests.hosts.build import Image
from tests.sources import ROOTS
from tests.waiting import wait_for

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[1]
CACHE = CHECKOUT / "build" / "hosts"
ADDRESSES = {
    name: address
    for address, name in map(str.split, (HERE / "guest/etc/hosts").read_text().splitlines())
    if name != "localhost"
}
NODES = ("n1", "n2", "n3")
USER = "alice"
# Paths in the guests.
PYTHON, SOURCE = "/opt/ciuic/bin/python", "/mnt/checkout"
# They tell pytest where the guests are.
CACHE_VARIABLE, STATE_VARIABLE = "CIUIC_HOSTS_CACHE", "CIUIC_HOSTS_STATE"
_MARK = "CIUIC_HOSTS_PART"  # in the environment of every process that belongs to a guest or to the network
_NETWORK = "network"


class Hosts:
    """The guests whose disks and console logs are in `state`. They run until `down`."""

    def __init__(self, image: Image, state: Path) -> None:
        self.image, self.state = image, state.resolve()
        self._key = self.state / "key"

    def up(self) -> None:
        """Build what is missing and boot all guests from fresh disks."""
        if os.geteuid() != 0:
            raise SiteError("root is needed, for namespaces and tap devices: sudo make test-hosts")
        if os.uname().machine != "x86_64":
            raise SiteError("Debian has user-mode Linux for x86 only")
        if not Path("/dev/net/tun").exists():
            raise SiteError("/dev/net/tun is missing: modprobe tun")
        require("setpriv", "unshare", "nsenter", "ip", "ssh", "mkfs.ext4")
        self.image.build()
        self.down()
        self.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not self._key.exists():
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self._key], check=True)
        self._network()
        self.boot("server")
        self.boot("login", *NODES)
        self.heal()

    def down(self) -> None:
        """Power everything off and delete the disks."""
        for part in (*ADDRESSES, _NETWORK):
            self.power_off(part)
            (self.state / part / "disk.cow").unlink(missing_ok=True)

    def boot(self, *guests: str) -> None:
        """Start the guests that are off, and wait until systemd has started their services."""
        for package in ROOTS:
            compileall.compile_dir(CHECKOUT / package, quiet=2)  # the guests cannot write bytecode
        for guest in guests:
            if not self._processes(guest):
                self._start(guest)
        for guest in guests:
            self._until_booted(guest)

    def is_on(self, guest: str) -> bool:
        return bool(self._processes(guest))

    def power_off(self, guest: str) -> None:
        """No shutdown: what the guest has not written to its disk or to the server is lost."""

        def gone() -> bool:
            left = self._processes(guest)
            for pid in left:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return not left

        wait_for(gone, what=f"the end of {guest}")
        if (shared := self.state / guest / "ssh").exists():  # its process has overwritten the mark
            subprocess.run(
                ["ssh", "-F/dev/null", f"-S{shared}", "-Oexit", guest], capture_output=True, check=False
            )

    def heal(self) -> None:
        """All guests up, the file server running, no job, and all nodes idle."""
        self.boot("server")
        self.run("server", "systemctl start nfs-server")
        for node in NODES:
            if not self._processes(node):  # or its last job stays COMPLETING for minutes
                self.run("server", f"scontrol update nodename={node} state=down reason=off")
        self.boot("login", *NODES)
        self.run("server", f"scancel --user {USER}")

        def idle() -> bool:
            listing = self.run("server", "sinfo --noheader --Node --format '%N %t'")
            states = dict(map(str.split, listing.splitlines()))
            for node, state in states.items():
                if state.startswith(("down", "drain")):
                    self.run("server", f"scontrol update nodename={node} state=resume", check=False)
            return set(states.values()) == {"idle"}

        wait_for(idle, 400, lambda: self.run("server", "sinfo --list-reasons; sinfo; squeue"), every_s=0.5)

    def run(
        self,
        guest: str,
        command: str,
        *,
        user: str = "root",
        check: bool = True,
        timeout: float = 180,
        stdin: str = "",
    ) -> str:
        """The output of a shell command. For `alice` each call is a login and a logout."""
        done = self.call(guest, command, user=user, timeout=timeout, stdin=stdin)
        if check and done.returncode:
            said = (done.stdout + done.stderr).decode(errors="replace")
            raise AssertionError(f"{user}@{guest}: {command}: exit code {done.returncode}\n{said}")
        return done.stdout.decode(errors="replace").strip()

    def call(
        self, guest: str, command: str, *, user: str = "root", timeout: float = 180, stdin: str = ""
    ) -> subprocess.CompletedProcess[bytes]:
        """Like `run`, with the exit code and both outputs as bytes."""
        return subprocess.run(
            [*self.ssh(guest, user), command],
            input=stdin.encode(),
            capture_output=True,
            timeout=timeout,
            check=False,
        )

    def oom_victims(self, guest: str) -> list[int]:
        """The processes that the kernel has killed for memory, in order.

        An exiting victim leaves the list of candidates before its memory is free. If another process of the cgroup
        needs a page in that moment, the kernel kills a second one.
        """
        return [int(pid) for pid in re.findall(r"Killed process (\d+) ", self.run(guest, "dmesg"))]

    def ssh(self, guest: str, user: str = "root") -> list[str]:
        """The command that logs in. Those of root share one connection."""
        options = ["BatchMode=yes", "IdentitiesOnly=yes", "LogLevel=ERROR", "ConnectTimeout=60"]
        options += ["StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null"]
        if user == "root":
            options += ["ControlMaster=auto", "ControlPersist=yes", f"ControlPath={self.state / guest}/ssh"]
        words = ["ssh", "-F/dev/null", f"-i{self._key}", *(f"-o{option}" for option in options)]
        return ["env", self._mark(guest), *self._enter(), *words, f"{user}@{ADDRESSES[guest]}"]

    def _network(self) -> None:
        links = [
            "link add bridge0 type bridge",
            "address add 192.0.2.1/24 dev bridge0",
            "link set bridge0 up",
        ]
        for guest in ADDRESSES:
            links += [f"tuntap add tap-{guest} mode tap", f"link set tap-{guest} master bridge0 up"]
        # Marked only inside the namespace, so that `_enter` cannot find it earlier.
        self._spawn(_NETWORK, ["unshare", "--net", "env", self._mark(_NETWORK), "sleep", "infinity"])
        wait_for(lambda: self._processes(_NETWORK), what="the network namespace")
        subprocess.run([*self._enter(), "ip", "-batch", "-"], input="\n".join(links), text=True, check=True)

    def _start(self, guest: str) -> None:
        variables = {
            "TREE": self.image.root,
            "DISK": self.image.disk,
            "PYTHON": self.image.python,
            "CHECKOUT": CHECKOUT,
            "VENV": sys.prefix,
            "STATE": self.state / guest,
            "KEY": f"{self._key}.pub",
        }
        number = ADDRESSES[guest].rpartition(".")[2]
        kernel = (
            f"mem={3072 if guest in NODES else 1024}M seccomp=on root=/dev/ubda rw init=/init guest={guest} "
            f"con=null con0=null,fd:1 ssl=null vec0:transport=tap,ifname=tap-{guest},gro=1,mac=02:00:00:00:00:{number}"
        )
        # A system call switches between two processes of the host, which is faster on one core.
        cores = sorted(os.sched_getaffinity(0))
        core = cores[list(ADDRESSES).index(guest) % len(cores)]
        command = ["env", self._mark(guest), *(f"{name}={value}" for name, value in variables.items())]
        command += [*self._enter(), "taskset", "--cpu-list", str(core)]
        command += ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
        self._spawn(guest, [*command, "bash", str(HERE / "kernel.sh"), *kernel.split()])
        # A process shows no environment during an exec. `unshare` makes none after it has forked.
        wait_for(lambda: len(self._processes(guest)) > 1, what=lambda: self._console(guest))

    def _until_booted(self, guest: str) -> None:
        def booted() -> bool:
            if not self._processes(guest):
                raise SiteError(f"{guest} ended while it booted:\n{self._console(guest)}")
            state = self.run(guest, "systemctl is-system-running --wait", check=False, timeout=300)
            return state in {"running", "degraded"}

        wait_for(booted, 300, lambda: f"the boot of {guest}\n{self._console(guest)}", every_s=0.5)

    def _console(self, guest: str) -> str:
        return (self.state / guest / "console.log").read_text(errors="replace")[-2000:]

    def _spawn(self, part: str, command: list[str]) -> None:
        (self.state / part).mkdir(exist_ok=True)
        with (self.state / part / "console.log").open("a") as log:
            # An empty environment, so that a guest outlives the test run that has rebooted it.
            detached = [
                "env",
                "-i",
                f"PATH={os.environ['PATH']}:/usr/sbin:/usr/bin",
                "setsid",
                "--fork",
                *command,
            ]
            subprocess.run(
                detached, stdin=subprocess.DEVNULL, stdout=log, stderr=log, umask=0o022, check=True
            )

    def _enter(self) -> list[str]:
        holders = self._processes(_NETWORK)
        if not holders:
            raise SiteError(f"no guests are up in {self.state}: start them with tests/hosts/run.py up")
        return ["nsenter", f"--net=/proc/{holders[0]}/ns/net"]

    def _mark(self, part: str) -> str:
        return f"{_MARK}={self.state / part}"

    def _processes(self, part: str) -> list[int]:
        return processes_with(self._mark(part))


@contextlib.contextmanager
def running(image: Image, state: Path | None = None) -> Iterator[Hosts]:
    """New guests that end with this process, however it ends; or those that are already up in `state`."""
    if state:
        yield Hosts(image, state)
        return
    hosts = Hosts(image, Path(tempfile.mkdtemp(prefix="ciuic-hosts-")))
    try:
        with afterwards(sys.executable, "-P", str(HERE / "run.py"), f"--state={hosts.state}", "down"):
            hosts.up()
            yield hosts
    finally:
        shutil.rmtree(hosts.state)
