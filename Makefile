# Each recipe is short; `make help` lists them.
PYTHON ?= $(firstword $(shell command -v python$(file <.python-version)) python3)
VENV   := .venv
BIN    := $(VENV)/bin
STAMP  := $(VENV)/.ready
DEV    := $(VENV)/.ready-dev
WORKERS ?= 4
EXTRAS ?= train,s3
IMAGE  ?= ciuic
ENGINE ?= docker
export PYTHONSAFEPATH := 1
# Workers share the bytecode of the rewritten test modules.
PYTEST := env -u PYTHONDONTWRITEBYTECODE $(BIN)/python -P -m pytest
UNIT = $${SYSTEM:+--system} $${PREFIX:+--prefix "$$PREFIX"} $${DESTDIR:+--destdir "$$DESTDIR"}

.DEFAULT_GOAL := help
.PHONY: help install setup demo submit config-named supervise status slurm-up slurm-down slurm-kill-node slurm-start-node install-service uninstall-service reference wheelhouse image image-sqsh image-sif image-report test test-long test-quick durations \
        test-full test-site test-hosts test-kubernetes test-driver test-gpu check fix bench bench-mirror bench-slurm clean

help: ## list the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 18

install: $(STAMP) ## create .venv for training (demo and submit do this themselves) [TORCH_INDEX=URL]

setup: $(DEV) ## create .venv with DeepSpeed's CPU Adam and the test and benchmark tools too

$(STAMP): pyproject.toml constraints.txt tools/setup.sh
	@PYTHON="$(PYTHON)" VENV="$(VENV)" bash tools/setup.sh train,s3,trackers,apprise
	@touch $@

$(DEV): pyproject.toml constraints.txt tools/setup.sh
	@PYTHON="$(PYTHON)" VENV="$(VENV)" bash tools/setup.sh
	@touch $(STAMP) $@

# Set up an existing environment again for another build of torch, or to restore a deleted sample corpus.
RESTORE := $(if $(wildcard data/stdlib/index.json),,$(filter install setup,$(MAKECMDGOALS)))
ifneq ($(TORCH_INDEX)$(RESTORE),)
.PHONY: $(STAMP) $(DEV)
endif

demo: $(STAMP) ## train a small model, inject two faults and watch it recover
	@$(BIN)/ciuic demo

submit: config-named $(STAMP) ## submit a recipe or an sbatch script: make submit CONFIG=configs/tiny-local.toml [FOLLOW=1]
	@env -u CONFIG -u FOLLOW $(BIN)/ciuic submit $(if $(filter-out 0,$(FOLLOW)),--follow) "$(CONFIG)"

config-named:
	@test -n "$(CONFIG)" || { echo "which run? make submit CONFIG=configs/tiny-local.toml (recipes: $(wildcard configs/*.toml))" >&2; exit 2; }

supervise: $(STAMP) ## run the supervisor in the foreground
	@$(BIN)/ciuic supervise

status: $(STAMP) ## list all runs
	@$(BIN)/ciuic status

install-service: $(STAMP) ## install the supervisor as a systemd user service: ROOT=DIR; as a system service: SYSTEM=1 RUN_AS=USER
	@$(BIN)/ciuic service install $(UNIT) $${ROOT:+--root "$$ROOT"} $${SYSTEM:+--run-as "$$RUN_AS"}

uninstall-service: $(if $(wildcard $(BIN)/ciuic),,$(STAMP)) ## remove the service [SYSTEM=1]; runs and secrets are kept
	@$(BIN)/ciuic service uninstall $(UNIT)

slurm-up: ## start a four-node test Slurm on this machine and print its SLURM_CONF [ACCOUNTING=1: with slurmdbd]
	@$(PYTHON) -P tests/cluster/slurm_cluster.py up $(if $(ACCOUNTING),--accounting)

slurm-down: ## stop the test Slurm and its jobs
	@$(PYTHON) -P tests/cluster/slurm_cluster.py down

slurm-kill-node: ## kill a test node's slurmd and its processes: NODE=n2 [KEEP=1: only slurmd]
	@$(PYTHON) -P tests/cluster/slurm_cluster.py kill-node "$(NODE)" $(if $(KEEP),--keep)

slurm-start-node: ## restart a test node: NODE=n2
	@$(PYTHON) -P tests/cluster/slurm_cluster.py start-node "$(NODE)"

test: $(DEV) ## run the short tests and one real recovery for each kind of program
	@$(PYTEST) -n $(WORKERS) -m "not slow and not long"
	@echo "left out: make test-long runs the other real runs, and make test-full the wider matrices too"

test-long: $(DEV) ## run the other tests that are not marked slow; CI runs it after make test
	@$(PYTEST) -n $(WORKERS) -m "long and not slow"

test-quick: $(DEV) ## run the tests of pure logic
	@$(PYTEST) -n 2 -m quick

durations: $(DEV) ## run make test and make test-long as one, and store the durations that divide them
	@$(PYTEST) -n $(WORKERS) -m "not slow" --store-durations

test-full: $(DEV) ## as root: run all tests in shards, and fail on avoidable skips [SHARD=NAME FULL_CACHE=DIR ARGS=...]
	@$(BIN)/python -P tests/full/run.py $(if $(FULL_CACHE),--cache "$(FULL_CACHE)") $(addprefix --shard=,$(SHARD)) -- $(ARGS)

test-driver: $(DEV) ## warm restarts with a CUDA build of torch over a stand-in GPU driver (9 GB) [DRIVER_CACHE=DIR ARGS=...]
	@$(BIN)/python -P tests/driver/run.py $(if $(DRIVER_CACHE),--cache "$(DRIVER_CACHE)") test $(ARGS)

test-site: $(DEV) ## as root: the cluster tests on Slurm 24.11 with Apptainer and conda's Python [SITE_CACHE=DIR MIRROR=URL ARGS=...]
	@$(BIN)/python -P tests/cluster/site/run.py $(if $(SITE_CACHE),--cache "$(SITE_CACHE)") $(if $(MIRROR),--mirror "$(MIRROR)") $(ARGS)

test-hosts: $(DEV) ## as root: faults on five user-mode Linux guests with NFS, systemd and Slurm [HOSTS_CACHE=DIR MIRROR=URL ARGS=...]
	@$(BIN)/python -P tests/hosts/run.py $(if $(HOSTS_CACHE),--cache "$(HOSTS_CACHE)") $(if $(MIRROR),--mirror "$(MIRROR)") test $(ARGS)

test-kubernetes: $(DEV) ## as root: configs/kubernetes-job.yaml on a one-node cluster [KUBERNETES_CACHE=DIR MIRROR=URL ARGS=...]
	@$(BIN)/python -P tests/kubernetes/run.py $(if $(KUBERNETES_CACHE),--cache "$(KUBERNETES_CACHE)") $(if $(MIRROR),--mirror "$(MIRROR)") test $(ARGS)

test-gpu: $(DEV) ## on a machine with a GPU: the GPU recipes, a kill, a freeze, two benchmarks; writes build/gpu-report.md
	@PYTHONPATH="$(CURDIR)" $(BIN)/python -P -m tests.gpu.report $(ARGS)

check: $(DEV) ## check format, lint, types and import rules
	@$(BIN)/ruff format --check .
	@$(BIN)/ruff check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports

fix: $(DEV) ## apply ruff's fixes and format the code
	@$(BIN)/ruff check --fix .
	@$(BIN)/ruff format .

bench: $(DEV) ## compare the time lost to a fault with torchrun; updates docs/benchmarks.md
	@$(BIN)/python -P benchmarks/lost_time.py

bench-mirror: $(DEV) ## compare checkpoint replication with the AWS CLI (5 minutes)
	@$(BIN)/python -P benchmarks/mirror.py

bench-slurm: $(DEV) ## measure what each fault costs on a real Slurm (10 minutes)
	@$(BIN)/python -P benchmarks/slurm_faults.py

reference: $(STAMP) ## regenerate the reference, the failure catalogue and the JSON Schemas
	@$(BIN)/python -P tools/reference.py
	@$(BIN)/python -P tools/schemas.py

wheelhouse: $(STAMP) ## collect wheels for an offline install in wheelhouse/ (EXTRAS=train,s3; empty: the supervisor alone)
	@env -u PYTHONSAFEPATH $(BIN)/python -P -m pip wheel -q --disable-pip-version-check -w wheelhouse -c constraints.txt ".$(if $(EXTRAS),[$(EXTRAS)])"
	@echo "there: python3 -m venv venv; venv/bin/pip install --no-index --find-links wheelhouse 'ciuic$(if $(EXTRAS),[$(EXTRAS)])'"

image: ## build the container image: IMAGE=name ENGINE=docker|podman|buildah [BASE=image] [TORCH_INDEX=URL]
	@$(ENGINE) build $(if $(BASE),--build-arg BASE="$(BASE)") $(if $(TORCH_INDEX),--build-arg TORCH_INDEX="$(TORCH_INDEX)") -t "$(IMAGE)" -f image/Dockerfile .

image-sqsh: image ## build the image and convert it for pyxis: $(IMAGE).sqsh (needs enroot, and docker or podman)
	@enroot import -o "$(IMAGE).sqsh" "$(if $(filter podman,$(ENGINE)),podman,dockerd)://$(IMAGE)"

image-sif: image ## build the image and convert it for Apptainer: $(IMAGE).sif
	@$(ENGINE) save -o "$(IMAGE).tar" "$(IMAGE)"
	@apptainer build "$(IMAGE).sif" "docker-archive:$(IMAGE).tar" && rm "$(IMAGE).tar"

image-report: ## run doctor in the image, to compare with `ciuic doctor --json` on a node
	@$(ENGINE) run --rm "$(IMAGE)"

clean: ## remove the environment and caches; runs are kept
	@rm -rf "$(VENV)" .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache build dist
