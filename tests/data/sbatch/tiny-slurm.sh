#!/bin/bash

# Parameters
#SBATCH --chdir=/shared/runs/tiny-slurm-dry-run
#SBATCH --comment=ciuic:tiny-slurm-dry-run:a0001
#SBATCH --cpus-per-task=2
#SBATCH --dependency=singleton
#SBATCH --export=ALL
#SBATCH --gres=gpu:1
#SBATCH --job-name=tiny-slurm-dry-run
#SBATCH --no-kill
#SBATCH --no-requeue
#SBATCH --nodes=2-3
#SBATCH --open-mode=append
#SBATCH --output=/shared/runs/tiny-slurm-dry-run/attempts/0001/submission/%j_0_log.out
#SBATCH --propagate=NONE
#SBATCH --signal=USR1@120
#SBATCH --time=60
#SBATCH --wckey=''

# setup
ln -f /shared/runs/tiny-slurm-dry-run/attempts/0001/submission/agent.pkl /shared/runs/tiny-slurm-dry-run/attempts/0001/submission/"$SLURM_JOB_ID"_submitted.pkl 2>/dev/null || cp -f /shared/runs/tiny-slurm-dry-run/attempts/0001/submission/agent.pkl /shared/runs/tiny-slurm-dry-run/attempts/0001/submission/"$SLURM_JOB_ID"_submitted.pkl
if ! _ciuic_site=$(timeout 10 scontrol show config 2>&1 && timeout 10 scontrol --all show partition "$SLURM_JOB_PARTITION" 2>&1) || grep -qE '^PreemptType +=.*qos|GraceTime=[1-9]' <<<"$_ciuic_site"; then export CIUIC_SIGTERM_DELAY_S=15; fi
_ciuic_exit() { [ "$1" != 77 ] || return; : >/shared/runs/tiny-slurm-dry-run/attempts/0001/submission/job-ending; [ ! -e /shared/runs/tiny-slurm-dry-run/attempts/0001/submission/completed ] || exec true; }
trap '_ciuic_exit $?' EXIT

# command
export SUBMITIT_EXECUTOR=slurm
srun --unbuffered --output /shared/runs/tiny-slurm-dry-run/attempts/0001/submission/%j_%t_log.out --export=ALL --no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task=2 --ntasks-per-node=1 PYTHON -P -u -m submitit.core._submit /shared/runs/tiny-slurm-dry-run/attempts/0001/submission
