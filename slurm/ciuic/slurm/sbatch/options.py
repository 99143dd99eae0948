"""sbatch's options, parsed as getopt does. Options of site plugins and later releases are kept as written."""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

# Slurm 22.05. Abbreviations resolve against these.
_WITH_VALUE = """
    account acctg-freq array batch bb bbf begin chdir cluster-constraint cluster clusters comment constraint container
    context core-spec cores-per-socket cpu-freq cpus-per-gpu cpus-per-task deadline delay-boot dependency distribution
    error exclude export export-file extra-node-info gid gpu-bind gpu-freq gpus gpus-per-node gpus-per-socket
    gpus-per-task gres gres-flags hint input job-name kill-on-invalid-dep licenses mail-type mail-user mcs-label mem
    mem-bind mem-per-cpu mem-per-gpu mincpus network nodefile nodelist nodes ntasks ntasks-per-core ntasks-per-gpu
    ntasks-per-node ntasks-per-socket ntasks-per-tres open-mode output partition power prefer priority profile qos
    reservation signal sockets-per-node switches tasks-per-node thread-spec threads-per-core time time-min tmp uid
    wait-all-nodes wckey wrap
""".split()  # noqa: SIM905
_WITHOUT_VALUE = """
    contiguous exclusive get-user-env help hold ignore-pbs nice no-kill no-requeue overcommit oversubscribe parsable
    propagate quiet reboot requeue spread-job test-only usage use-min-nodes verbose version wait
""".split()  # noqa: SIM905
_LATER_WITH_VALUE = ("container-id", "extra", "segment", "tres-bind", "tres-per-task")
_SYNONYMS = {"cluster": "clusters", "tasks-per-node": "ntasks-per-node"}
_SHORT = dict(
    pair.split(":")
    for pair in """
    a:array A:account b:begin B:extra-node-info c:cpus-per-task C:constraint d:dependency D:chdir e:error F:nodefile
    G:gpus h:help H:hold i:input J:job-name k:no-kill L:licenses m:distribution M:clusters n:ntasks N:nodes o:output
    O:overcommit p:partition q:qos Q:quiet s:oversubscribe S:core-spec t:time v:verbose V:version w:nodelist W:wait
    x:exclude
    """.split()  # noqa: SIM905
)
_VARIABLES = {
    f"SBATCH_{name.upper().replace('-', '_')}": name
    for name in """
    account acctg-freq batch clusters constraint container core-spec cpus-per-gpu delay-boot distribution error
    exclusive export get-user-env gpu-bind gpu-freq gpus gpus-per-node gpus-per-task gres gres-flags hint ignore-pbs
    input job-name mem-bind mem-per-cpu mem-per-gpu network no-kill no-requeue open-mode output overcommit partition
    power profile qos requeue reservation signal spread-job thread-spec threads-per-core tres-bind tres-per-task
    use-min-nodes wait wait-all-nodes wckey
    """.split()  # noqa: SIM905
} | {
    "SBATCH_ARRAY_INX": "array",
    "SBATCH_BURST_BUFFER": "bb",
    "SBATCH_CLUSTER_CONSTRAINT": "cluster-constraint",
    "SBATCH_GPUS_PER_SOCKET": "gpus-per-socket",
    "SBATCH_MEM_PER_NODE": "mem",
    "SBATCH_REQ_SWITCH": "switches",
    "SBATCH_TIMELIMIT": "time",
    "SLURM_CLUSTERS": "clusters",
    "SLURM_HINT": "hint",
}
_OPTIONAL_VALUE = ("exclusive", "get-user-env", "no-kill")
_MEMORY = frozenset({"mem", "mem-per-cpu", "mem-per-gpu"})


@dataclass(frozen=True)
class Option:
    """`name` is the long form; `value` is None for a flag."""

    name: str
    value: str | None = None

    def __str__(self) -> str:
        return f"--{self.name}" if self.value is None else f"--{self.name}={self.value}"


class NotAnOptionError(ValueError):
    """A word that is neither an option nor the value of one."""


class MissingValueError(ValueError):
    """An option that lacks its value."""


def parse(words: Sequence[str]) -> list[Option]:
    """The options in order.

    Raises:
        NotAnOptionError, MissingValueError: with the word.
    """
    found = []
    rest = deque(words)
    while rest:
        word = rest.popleft()
        if word == "--" and not rest:
            break
        for option in _options_in(word):
            unknown = option.name not in _WITHOUT_VALUE and bool(rest) and not rest[0].startswith("-")
            if option.value is not None or not (_needs_value(option.name) or unknown):
                found.append(option)
            elif rest:
                found.append(Option(option.name, rest.popleft()))
            else:
                raise MissingValueError(word)
    return found


def takes_value(word: str) -> bool:
    """Whether this word of a command line consumes the next one."""
    try:
        last = list(_options_in(word))[-1]
    except NotAnOptionError:
        return False
    return last.value is None and _needs_value(last.name)


def effective(
    header: Sequence[Option], environment: Mapping[str, str], command_line: Sequence[Option]
) -> list[Option]:
    """The options in rising precedence: header, SBATCH_* variables, command line. The last of a name counts."""
    memory = _MEMORY & {option.name for option in (*header, *command_line)}
    # sbatch drops a variable that asks for memory in another way than an option does.
    variables = [
        item for item in _from_variables(environment) if not memory or item.name not in _MEMORY - memory
    ]
    return [*header, *variables, *command_line]


def values(options: Sequence[Option]) -> dict[str, str]:
    """The last value of each option; "" for a flag."""
    return {option.name: option.value or "" for option in options}


def is_container_option(name: str) -> bool:
    """Of Slurm, pyxis or the CSCS container engine."""
    return name.startswith(("container", "no-container")) or name == "environment"


def _from_variables(environment: Mapping[str, str]) -> Iterator[Option]:
    for variable, name in _VARIABLES.items():
        value = environment.get(variable)
        if value is None:
            continue
        if _needs_value(name):
            yield Option(name, value)
        elif name in _OPTIONAL_VALUE:
            yield Option(name, value or None)
        elif value.lower() in {"", "yes"} or value.strip("0").isdecimal():
            yield Option(name)


def _needs_value(name: str) -> bool:
    return name in _WITH_VALUE or name in _LATER_WITH_VALUE


def _options_in(word: str) -> Iterator[Option]:
    if not word.startswith("-") or word in {"-", "--"}:
        raise NotAnOptionError(word)
    if word.startswith("--"):
        name, equals, value = word[2:].partition("=")
        yield Option(_long_name(name), value if equals else None)
        return
    for place, letter in enumerate(word[1:], start=2):
        if letter not in _SHORT:
            raise NotAnOptionError(word)
        name = _SHORT[letter]
        if _needs_value(name) or name in _OPTIONAL_VALUE:
            yield Option(name, word[place:] or None)
            return
        yield Option(name)


def _long_name(written: str) -> str:
    """An ambiguous abbreviation stays as it is, for sbatch to refuse."""
    known = (*_WITH_VALUE, *_WITHOUT_VALUE)
    if written not in known and written not in _LATER_WITH_VALUE:
        matches = [name for name in known if name.startswith(written)]
        written = matches[0] if len(matches) == 1 else written
    return _SYNONYMS.get(written, written)
