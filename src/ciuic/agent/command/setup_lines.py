"""Runs `job.setup` in bash before the command. Lines and command are arguments, never part of the shell code."""

from collections.abc import Sequence

_SCRIPT = r"""
_ciuic_first=$1 _ciuic_last=$2
_ciuic_lines=("${@:4:$3}")
_ciuic_command=("${@:$3+4}")
set --

# These are shell functions that only a login or interactive shell defines. Load them when they are first called.
if [[ $(type -t module) == "" ]]; then
    module() {
        unset -f module
        local _ciuic_path=$PATH
        if [[ -r ${MODULESHOME-}/init/bash ]]; then
            source "$MODULESHOME/init/bash"
        elif [[ -r /etc/profile ]]; then
            source /etc/profile
            PATH=$_ciuic_path:$PATH
        fi
        module "$@"
    }
fi
if [[ $(type -t conda) != function ]]; then
    conda() {
        unset -f conda
        eval "$("${CONDA_EXE:-conda}" shell.bash hook)"
        conda "$@"
    }
fi
if [[ $(type -t micromamba) != function ]]; then
    micromamba() {
        unset -f micromamba
        eval "$("${MAMBA_EXE:-micromamba}" shell hook --shell bash)"
        micromamba "$@"
    }
fi

for _ciuic_line in "${_ciuic_lines[@]}"; do
    eval "$_ciuic_line" || {
        echo "job.setup: exit code $? from: $_ciuic_line" >&2
        exit 1
    }
done

if [[ -n $_ciuic_first && ${PYTHONPATH-}: != "$_ciuic_first":* ]]; then
    export PYTHONPATH=$_ciuic_first${PYTHONPATH:+:$PYTHONPATH}
fi
if [[ -n $_ciuic_last && :${PYTHONPATH-}: != *:"$_ciuic_last":* ]]; then
    export PYTHONPATH=${PYTHONPATH:+$PYTHONPATH:}$_ciuic_last
fi
exec -- "${_ciuic_command[@]}"
"""


def with_setup(lines: Sequence[str], command: Sequence[str], *, first: str = "", last: str = "") -> list[str]:
    """The command that runs the lines and then becomes `command`. `first` and `last` stay on PYTHONPATH."""
    if not lines:
        return list(command)
    return ["bash", "-c", _SCRIPT, "job.setup", first, last, str(len(lines)), *lines, *command]
