#!/usr/bin/env bash
# Creates the virtual environment with pinned packages, and the sample corpus.
# The argument names the extras to install; without one, everything.
# TORCH_INDEX is a wheel index whose address ends in the build of torch to take from it, such as cu126.
set -euo pipefail
PYTHON=${PYTHON:-python3}
VENV=${VENV:-.venv}
extras=${1:-train,s3,trackers,apprise,dev}
# Only optimizer offload uses DeepSpeed's CPU operator. Build it for the tests, and keep an earlier build current.
operator=
if [[ $extras == *dev* || -d $VENV/share/ciuic/torch_extensions ]]; then operator=1; fi

fail() { printf 'setup: %s\n' "$*" >&2; exit 1; }

index=${TORCH_INDEX:-}
index=${index%/}
build=${index##*/}
[[ -z $index || $build =~ ^(cu[0-9]+|cpu)$ ]] || fail "TORCH_INDEX must end in the name of a build, such as /cu126"

# Everything that is missing is named at once, with one command for all of it.
missing=() packages=()
lacks() { missing+=("$1"); packages+=("$2"); }

if ! command -v "$PYTHON" >/dev/null; then
  lacks "Python 3.11 to 3.14 ($PYTHON)" "python3 python3-venv python3-dev"
else
  # The pinned torch has no build for Python 3.15.
  "$PYTHON" -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 15))' \
    || fail "the tested versions need Python 3.11 to 3.14, $("$PYTHON" --version) was found; name another: make setup PYTHON=python3.14"
  "$PYTHON" -c 'import venv, ensurepip' 2>/dev/null || lacks "Python's venv module" python3-venv
  header=$("$PYTHON" -c 'import sysconfig; print(sysconfig.get_path("include"))')/Python.h
  [ -z "$operator" ] || [ -f "$header" ] || lacks "Python's headers ($header)" python3-dev
fi
[ -z "$operator" ] || command -v g++ >/dev/null || lacks "a C++ compiler (DeepSpeed builds an operator once)" g++
if [ ${#missing[@]} -gt 0 ]; then
  printf 'setup: missing: %s\n' "${missing[@]}" >&2
  fail "on Debian: apt-get install ${packages[*]}"
fi

started=$SECONDS
if [ ! -x "$VENV/bin/python" ]; then
  echo "setup: making $VENV"
  "$PYTHON" -m venv "$VENV"
fi
log="$VENV/setup.log"
: >"$log"
quietly() { "$@" >>"$log" 2>&1 || { tail -n 30 "$log" >&2; fail "this failed: $* (all of it: $log)"; }; }
# DeepSpeed's build imports from its own folder, which PYTHONSAFEPATH (the Makefile exports it) would forbid.
pip() { quietly env -u PYTHONSAFEPATH "$VENV/bin/python" -P -m pip install --no-compile --disable-pip-version-check -c constraints.txt "$@"; }
# Where processes may not write bytecode (a read-only file system, PYTHONDONTWRITEBYTECODE), each command and agent
# would compile its imports at every start. pip would make us wait for this; here it runs beside the next step.
compile_packages() { "$VENV/bin/python" -P -m compileall -qq -x "site-packages/($1)/" "$VENV/lib" >>"$log" 2>&1; }
compile_imports() { env -u PYTHONDONTWRITEBYTECODE "$VENV/bin/python" -P -c "import $1" >>"$log" 2>&1; }
# Training uses a third of these large packages, so only the tests have all their modules compiled.
skipped='.*/tests'
[[ $extras == *dev* ]] || skipped+='|torch|torchao|transformers|sympy|networkx|deepspeed|tensorboard|setuptools'

# Named in full, or pip would keep an installed build, and take the default one if the index does not answer.
install_torch_build() {
  local version old
  version=$(sed -n 's/^torch==//p' constraints.txt)+$build
  pip --dry-run --no-deps --extra-index-url "$index" "torch==$version"
  old=$("$VENV/bin/python" -P -m pip list --disable-pip-version-check --format freeze)
  if ! grep -qxF "torch==$version" <<<"$old"; then
    # NVIDIA's packages for CUDA 12 and 13 have different names but share files.
    mapfile -t old < <(grep -E '^(torch==|triton==|nvidia-|cuda-)' <<<"$old" | grep -v '^nvidia-ml-py==' | cut -d= -f1)
    [ ${#old[@]} -eq 0 ] || quietly "$VENV/bin/python" -P -m pip uninstall --yes "${old[@]}"
  fi
  pip --extra-index-url "$index" "torch==$version"
}

echo "setup: installing pinned packages (a minute or two)"
# torch first and pinned: without the pin another package's range could pull a much larger build.
[ -z "$index" ] || install_torch_build
pip setuptools ninja torch
{ compile_imports torch._inductor.compile_fx; compile_packages "$skipped"; } &
pip -e ".[$extras]"
quietly "$VENV/bin/python" -P -m compileall -q src slurm supervisor trainer
compile_imports ciuic.trainer.preload &
compile_packages "$skipped" &
if [ "$operator" ]; then
  echo "setup: building DeepSpeed's CPU operator (a minute or more; output in $log)"
  quietly env -u TORCH_EXTENSIONS_DIR "$VENV/bin/ciuic" trainer build-ops
else
  echo "setup: for faster optimizer offload, run once: $VENV/bin/ciuic trainer build-ops"
fi
# Kept when it is there: another Python's library is another corpus, and runs may depend on this one.
if [ ! -f data/stdlib/index.json ]; then
  echo "setup: preparing the small corpus (Python's standard library) in data/stdlib"
  quietly "$VENV/bin/ciuic" trainer prepare-data data/stdlib --stdlib --cap-mb 8 --validation 0.05
fi
wait # as with pip, a file that a package ships for another Python version is no error
echo "setup: ready after $((SECONDS - started)) s"
