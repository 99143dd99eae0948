"""Spares for scripts, and how a script's text shows the way it starts its work."""

import pytest

from ciuic.messages import code_of
from ciuic.slurm.sbatch.commands import starts_work_through_ssh
from ciuic.slurm.sbatch.options import parse, values
from ciuic.slurm.sbatch.spares import MEMBERS, obstacle, with_spares, without_spares


@pytest.mark.parametrize(
    "line",
    [
        'for h in $(scontrol show hostnames); do\n  ssh "$h" "python3 -c \'import os; f()\'" &\ndone',
        'ssh -o StrictHostKeyChecking=no -p 22 $h "mkdir -p out && python train.py" &',
        "if true; then nohup /usr/bin/ssh -n ${h} torchrun \\\n train.py; fi",
        "ssh $h bash <<EOF\npython train.py\nEOF",
        "ssh $h <<EOF\npython train.py\nEOF",
        "scontrol show hostnames | xargs -P 8 -I{} ssh {} python train.py",
        "PDSH_RCMD_TYPE=ssh pdsh -w $NODES python train.py",
        "deepspeed --hostfile=hosts --master_addr $head train.py",
        "deepspeed -H hosts --launcher pdsh train.py",
        "accelerate launch --deepspeed_hostfile hosts train.py",
    ],
)
def test_work_through_ssh_is_found(line: str) -> None:
    assert starts_work_through_ssh(line)


@pytest.mark.parametrize(
    "line",
    [
        "# ssh $h python train.py\nsrun python train.py  # not ssh n1 python",
        "scp a n1:b; ssh-keygen -R n1; rsync -e ssh a n1:b; rsync -e 'ssh -p 2' a n1:b",
        'echo "connect with: ssh -L 80:x:80 login python"; echo ssh login python',
        "ssh -N -f -R 6006:localhost:6006 login > /dev/null 2>&1",
        'ip=$(ssh $head hostname -i); ssh $h "nvidia-smi"; pdsh -w $NODES pkill python',
        "export PDSH_RCMD_TYPE=ssh; which ssh; command -v pdsh; python ssh.py",
        "deepspeed --num_gpus 8 train.py; deepspeed --hostfile /dev/null train.py",
        "deepspeed --hostfile hosts --launcher SLURM train.py",
        "srun deepspeed --hostfile hosts --no_ssh --node_rank 0 train.py",
    ],
)
def test_other_uses_of_ssh_are_no_work(line: str) -> None:
    assert not starts_work_through_ssh(line)


@pytest.mark.parametrize(
    ("options", "text", "code"),
    [
        ("-N2 -n4 --gpus=a100:8", "scontrol show hostnames; srun python train.py # not mpirun", ""),
        ("-N2-2", "scontrol show job $SLURM_JOB_ID | grep Command", ""),
        ("-N1", "", "need_nodes"),
        ("-n16", "", "need_nodes"),
        ("-N2-4", "", "need_nodes"),
        ("-N2 -n3", "", "option"),
        ("-N2 --gpus=a:2,b:2", "", "option"),
        ("-N2 -w n[1-2]", "", "option"),
        ("-N2", "time /opt/slurm/bin/srun train", "bypassed"),
        ("-N2", "mpirun train", "bypassed"),
        ("-N2", "ssh $h train", "bypassed"),
        ("-N2", "nodes=$(squeue -j $SLURM_JOB_ID -h -o %N)", "bypassed"),
        ("-N2", "scontrol show job $SLURM_JOB_ID | grep ' NodeList'", "bypassed"),
    ],
)
def test_what_rules_spares_out(options: str, text: str, code: str) -> None:
    why = obstacle(values(parse(options.split())), text)
    assert (why and code_of(why)) == (code and f"sbatch.spares_{code}")


def test_totals_become_shares_of_a_node_and_the_script_sees_what_it_asked_for() -> None:
    options, variables = with_spares(parse(["-N2", "-n8", "-c3", "--gpus=h100:8", "--gres=nvme:1"]), 2)
    assert values(options) == {
        "nodes": "2-4",
        "cpus-per-task": "3",
        "mincpus": "12",
        "gres": "nvme:1,gpu:h100:4",
    }
    assert variables == {"SLURM_NTASKS": "8", "SLURM_NPROCS": "8", "SLURM_GPUS": "h100:8", MEMBERS: "2"}
    job = variables | {"SLURM_JOB_NODELIST": "n[8-11]", "SLURM_JOB_CPUS_PER_NODE": "12(x2),16,12"}
    assert without_spares(job, ["n10", "n8"]) == {
        **dict.fromkeys(("SLURM_NODELIST", "SLURM_JOB_NODELIST"), "n8,n10"),
        **dict.fromkeys(("SLURM_NNODES", "SLURM_JOB_NUM_NODES"), "2"),
        "SLURM_JOB_CPUS_PER_NODE": "12,16",
        "SLURM_TASKS_PER_NODE": "4(x2)",
    }
