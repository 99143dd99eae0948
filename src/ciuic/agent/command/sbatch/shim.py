"""Stands in for srun and scontrol on a script's PATH. Run by path with `python -I -S`: standard library only.

    shim.py FOLDER RECORDS HOOK srun ARGUMENT ...       FOLDER holds the wrappers; HOOK may be empty
    shim.py FOLDER SHOWN SCRIPT scontrol ARGUMENT ...

srun: puts the start-up hook back if the script has replaced PYTHONPATH or restricted `--export`, and appends the
step's start and end to RECORDS, wherever the script sends its output. It keeps steps off spare nodes.
scontrol: shows the user's script as the job's command, by which scripts find their own directory.
"""

import contextlib
import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import time

_PR_SET_PDEATHSIG = 1
_FORWARDED = ("HUP", "INT", "QUIT", "TERM", "USR1", "USR2", "ALRM", "CONT")
_NOT_FOUND = 127
_NODES = "nodes.json"  # in FOLDER, if the job has spares
_SHORT_FLAGS, _SHORT_OPTIONAL = "EhHlOQsuvVXZ", "IkK"
_FLAGS = """
    bcast compress contiguous disable-status exact exclusive hold immediate kill-on-bad-exit label multi-prog nice
    overcommit overlap oversubscribe preserve-env propagate pty quiet quit-on-interrupt resv-ports send-libs spread-job
    unbuffered use-min-nodes verbose whole container-entrypoint container-entrypoint-log container-mount-home
    container-readonly container-remap-root container-writable
""".split()  # noqa: SIM905
_LONG = {"-N": "--nodes", "-r": "--relative", "-x": "--exclude"}
_Options = list[tuple[str, str | None]]


def with_exports(spec: str, environment: dict[str, str], hook: str) -> str:
    """A value of `--export` that also passes the hook and its variables."""
    items = [item for item in spec.split(",") if item.upper() not in {"", "NONE", "NIL"}]
    names = [item.partition("=")[0] for item in items]
    items = [
        f"PYTHONPATH={_first(hook, item.partition('=')[2])}" if item.startswith("PYTHONPATH=") else item
        for item in items
    ]
    if "ALL" not in map(str.upper, names):
        items += [] if "PYTHONPATH" in names else [f"PYTHONPATH={hook}"]
        items += [name for name in environment if name.startswith("CIUIC_") and name not in names]
    return ",".join(items)


def _first(folder: str, paths: str) -> str:
    return ":".join([folder, *(entry for entry in paths.split(":") if entry != folder)]) if paths else folder


def _split(arguments: list[str]) -> tuple[_Options, list[str]]:
    """The options, and the program with its arguments. Short options that are not in _LONG keep their spelling."""
    options: _Options = []
    rest = list(arguments)
    while rest and rest[0].startswith("-") and rest[0] not in {"-", "--"}:
        word = rest.pop(0)
        if word.startswith("--"):
            name, joined, value = word.partition("=")
            flag = name.startswith("--no-") or any(known.startswith(name[2:]) for known in _FLAGS)
            flag = flag and name != "--container"
        elif word[1] in _SHORT_FLAGS + _SHORT_OPTIONAL:
            name, joined, value, flag = word if word[1] in _SHORT_OPTIONAL else word[:2], "", "", True
            rest[:0] = [f"-{word[2:]}"] if name != word else []
        else:
            name, joined, value, flag = _LONG.get(word[:2], word[:2]), word[2:], word[2:], False
        follows = not (joined or flag) and bool(rest) and not rest[0].startswith("-")
        options.append((name, value if joined else rest.pop(0) if follows else None))
    return options, rest


def _words(options: _Options) -> list[str]:
    return [
        word
        for name, value in options
        for word in ([name] if value is None else [f"{name}={value}"] if name[1] == "-" else [name, value])
    ]


def _with_hook(options: _Options, environment: dict[str, str], hook: str) -> _Options:
    environment["PYTHONPATH"] = _first(hook, environment.get("PYTHONPATH", ""))
    for name in ("SLURM_EXPORT_ENV", "SRUN_EXPORT_ENV"):
        if environment.get(name):
            environment[name] = with_exports(environment[name], environment, hook)
    return [
        (name, with_exports(value, environment, hook) if name == "--export" and value else value)
        for name, value in options
    ]


def _with_bash_env(options: _Options, environment: dict[str, str], srun: str) -> _Options:
    """Under pyxis an image's BASH_ENV would replace ours. Ours reads the image's, which enroot keeps in a file."""
    given = dict(options)
    kept = given.get("--container-env") or environment.get("PYXIS_CONTAINER_ENV", "")
    inside = {"--container-image", "--container-name", "PYXIS_CONTAINER_IMAGE"} & {*given, *environment}
    if not inside or "BASH_ENV" in kept.split(",") or "ipc" in (given.get("--container-unshare") or ""):
        return options
    if b"--container-env" not in subprocess.run([srun, "--help"], capture_output=True, check=False).stdout:
        return options  # pyxis before 0.15
    environment["CIUIC_IMAGE_VARIABLES"] = "/etc/environment"
    others = [item for item in options if item[0] != "--container-env"]
    return [*others, ("--container-env", f"{kept},BASH_ENV".lstrip(","))]


def _on_members(options: _Options, folder: str) -> _Options:
    """Slurm ignores a rewritten SLURM_JOB_NODELIST, and refuses --relative together with --exclude."""
    try:
        with open(f"{folder}/{_NODES}", encoding="utf-8") as file:
            nodes = json.load(file)
    except FileNotFoundError:
        return options
    given, members, unused = dict(options), nodes["members"], nodes["spares"]
    if not unused:
        return options
    if (first := given.get("--relative") or "").isdecimal():
        count = given.get("--nodes") or ""
        wanted = (
            (members[int(first) :] + members[: int(first)])[: int(count)]
            if count.isdecimal()
            else members[int(first) :]
        )
        unused += sorted(set(members) - set(wanted))
    if "/" in (own := given.get("--exclude") or ""):
        with open(own, encoding="utf-8") as file:
            own = ",".join(word for line in file for word in line.partition("#")[0].split())
    others = [item for item in options if item[0] not in {"--relative", "--exclude"}]
    if nodes["overlap"] and not {"--exclusive", "--exact"} & set(given):  # such steps divide the GPUs
        # Slurm 24.11 shares a dead step's memory only with a step that asks for all of the job's.
        others = [item for item in others if item[0] not in {"--mem", "--mem-per-cpu", "--mem-per-gpu"}]
        others += [("--overlap", None), ("--mem", "0")]
    return [*others, ("--exclude", ",".join(filter(None, [own, *unused])))]


def _record(path: str, **fields: object) -> None:
    line = json.dumps({"pid": os.getpid(), "at": time.monotonic(), **fields}) + "\n"
    with contextlib.suppress(OSError), open(path, "a", encoding="ascii") as file:
        file.write(line)


def _srun(command: list[str], environment: dict[str, str], records: str, words: list[str]) -> int:
    received: list[int] = []
    children: list[subprocess.Popen[bytes]] = []

    def forward(number: int, _frame: object) -> None:
        received.append(number)
        for child in children:
            with contextlib.suppress(ProcessLookupError):
                os.kill(child.pid, number)

    for name in _FORWARDED:
        if signal.getsignal(number := signal.Signals[f"SIG{name}"]) != signal.SIG_IGN or name == "INT":
            signal.signal(number, forward)
    prctl = ctypes.CDLL(None).prctl
    _record(records, words=words)
    child = subprocess.Popen(
        command,
        env=environment,
        close_fds=False,
        preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0),  # noqa: PLW1509 - no threads
    )
    early = list(received)
    children.append(child)
    for missed in early:
        child.send_signal(missed)
    code = child.wait()
    _record(records, code=code, interrupted=bool(set(received) - {signal.SIGCONT}))
    return code if code >= 0 else 128 - code


def main(arguments: list[str]) -> int:
    """Run the real program, found on PATH without our folder."""
    folder, first, second, name, *rest = arguments
    # Python may have added LC_CTYPE to its own environment.
    with open("/proc/self/environ", "rb") as file:
        entries = [os.fsdecode(entry).partition("=") for entry in file.read().split(b"\0")]
    environment = {key: value for key, _, value in entries if key}
    paths = environment.get("PATH", os.defpath).split(":")
    environment["PATH"] = ":".join(entry for entry in paths if entry != folder)
    program = shutil.which(name, path=environment["PATH"])
    if program is None:
        sys.stderr.write(f"{name}: command not found\n")
        return _NOT_FOUND
    if name == "srun":
        given, command = _split(rest)
        options = _on_members(given, folder)
        if ours := environment.get(
            "CIUIC_STEP_NAME"
        ):  # in the user's allocation, our steps are known by name
            options = [*options, ("--job-name", f"{ours}+")]
        with contextlib.suppress(OSError):  # see ciuic.slurm.standard_input
            own_input = any(name == "--input" or name.startswith("-i") for name, _ in given)
            source = os.readlink("/proc/self/fd/0")  # noqa: PTH115 - pathlib would delay each step
            if not own_input and environment.get("CIUIC_ENDLESS_INPUT") == source:
                environment["CIUIC_ENDLESS_INPUT"] = "srun"
        if second:
            options = _with_hook(_with_bash_env(options, environment, program), environment, second)
        changed = rest if options == given else [*_words(options), *command]
        return _srun([program, *changed], environment, first, rest)
    done = subprocess.run([program, *rest], env=environment, stdout=subprocess.PIPE, check=False)
    shown, meant = os.fsencode(f"Command={first}"), os.fsencode(f"Command={second}")
    sys.stdout.buffer.write(done.stdout.replace(shown, meant))
    return done.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
