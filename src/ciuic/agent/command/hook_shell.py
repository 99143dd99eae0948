"""Keeps the start-up hook on PYTHONPATH in bash scripts that replace the variable.

Bash reads the file that BASH_ENV names before each script. Ours sets a DEBUG trap, which runs before each command of
the script's top level. A command that reads PYTHONPATH sees the script's own value; any other has the hook first.
"""

FILE = "bash_env"
CHAINED_VARIABLE = "CIUIC_BASH_ENV"  # the user's own BASH_ENV

# Standard error is discarded so that `set -x` shows nothing of this. The last argument of each call restores `$_`.
TEXT = r"""{
_ciuic_last=$_ _ciuic_hook=${BASH_SOURCE[0]%/*}
_ciuic_keep_hook() {
    local own=":${PYTHONPATH-}:"
    own=${own//":$_ciuic_hook:"/:}; own=${own#:}; own=${own%:}
    local value=$_ciuic_hook${own:+:$own}
    case $BASH_COMMAND in
        *'$PYTHONPATH'* | *'${PYTHONPATH'*)
            case $BASH_COMMAND in
                'echo '* | 'printf '* | *'${PYTHONPATH:-'[!}]*) value=$own ;;
                *PYTHONPATH=*'${PYTHONPATH:+'*) ;;
                # Extending an empty value leaves an empty entry, which stands for the working directory.
                *PYTHONPATH=*) value=$_ciuic_hook:$own ;;
                *) value=$own ;;
            esac ;;
    esac
    if [[ -n $value ]]; then export PYTHONPATH="$value" || :; else unset PYTHONPATH || :; fi
}
# `set -v` and BASH_XTRACEFD would show every run of the trap, so it ends with the command that sets them.
trap '{ case $BASH_COMMAND in
    BASH_XTRACEFD=* | *\ BASH_XTRACEFD=* | set\ -v* | set\ -[a-z]v* | set\ -[a-z][a-z]v* | set\ -*o\ verbose*) trap - DEBUG ;;
esac; _ciuic_keep_hook "$_"; } 2>/dev/null' DEBUG
[[ $- != *v* && -z ${BASH_XTRACEFD-} ]] || trap - DEBUG
_ciuic_chained=${CIUIC_BASH_ENV-}
if [[ -r ${CIUIC_IMAGE_VARIABLES-} ]]; then
    while IFS= read -r _ciuic_line || [[ -n $_ciuic_line ]]; do
        [[ $_ciuic_line != BASH_ENV=* ]] || _ciuic_chained=${_ciuic_line#*=}
    done <"$CIUIC_IMAGE_VARIABLES"
fi
eval "_ciuic_chained=\"$_ciuic_chained\""
} 2>/dev/null
if { [[ -f $_ciuic_chained ]]; } 2>/dev/null; then . "$_ciuic_chained"; fi
{ : "$_ciuic_last"; } 2>/dev/null
"""
