#!/bin/bash

# Parameters
#SBATCH --chdir=/shared/runs/infiniband-16nodes-dry-run
#SBATCH --comment=ciuic:infiniband-16nodes-dry-run:a0001
#SBATCH --cpus-per-task=96
#SBATCH --dependency=singleton
#SBATCH --export=ALL
#SBATCH --gpus-per-node=8
#SBATCH --job-name=infiniband-16nodes-dry-run
#SBATCH --mem=0
#SBATCH --no-kill
#SBATCH --no-requeue
#SBATCH --nodes=16-17
#SBATCH --open-mode=append
#SBATCH --output=/shared/runs/infiniband-16nodes-dry-run/attempts/0001/submission/%j_0_log.out
#SBATCH --propagate=NONE
#SBATCH --signal=USR1@900
#SBATCH --time=10080
#SBATCH --wckey=''

# setup
ln -f /shared/runs/infiniband-16nodes-dry-run/attempts/0001/submission/agent.pkl /shared/runs/infiniband-16nodes-dry-run/attempts/0001/submission/"$SLURM_JOB_ID"_submitted.pkl 2>/dev/null || cp -f /shared/runs/infiniband-16nodes-dry-run/attempts/0001/submission/agent.pkl /shared/runs/infiniband-16nodes-dry-run/attempts/0001/submission/"$SLURM_JOB_ID"_submitted.pkl
if ! _ciuic_site=$(timeout 10 scontrol show config 2>&1 && timeout 10 scontrol --all show partition "$SLURM_JOB_PARTITION" 2>&1) || grep -qE '^PreemptType +=.*qos|GraceTime=[1-9]' <<<"$_ciuic_site"; then export CIUIC_SIGTERM_DELAY_S=15; fi
_ciuic_exit() { [ "$1" != 77 ] || return; : >/shared/runs/infiniband-16nodes-dry-run/attempts/0001/submission/job-ending; [ ! -e /shared/runs/infiniband-16nodes-dry-run/attempts/0001/submission/completed ] || exec true; }
trap '_ciuic_exit $?' EXIT

# command
export SUBMITIT_EXECUTOR=slurm
srun --unbuffered --output /shared/runs/infiniband-16nodes-dry-run/attempts/0001/submission/%j_%t_log.out --export=ALL --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task=96 --ntasks-per-node=1 PYTHON -P -u -m submitit.core._submit /shared/runs/infiniband-16nodes-dry-run/attempts/0001/submission
