"""A request against a site's limits. The samples have the form of Slurm 22.05's output."""

import pytest

from ciuic.cli.launch import job_defaults
from ciuic.cli.launch.sbatch_variables import apply_variables
from ciuic.cli.launch.settings import load_recipe
from ciuic.config import ConfigError, parse
from ciuic.config.sections.job import Job
from ciuic.messages import code_of
from ciuic.slurm.limits.defaults import too_few_cpus, too_little_memory
from ciuic.slurm.limits.demand import demand_of
from ciuic.slurm.limits.review import objections, possible_spares
from ciuic.slurm.limits.site import read_site
from ciuic.slurm.sbatch.recipe import from_script
from ciuic.slurm.scheduler.squeue import Answer
from ciuic.slurm.submission.clusters import cluster_problems

CONFIG = """\
ClusterName = site
AccountingStorageType = accounting_storage/slurmdbd
AccountingStorageEnforce = associations,limits,qos
DefMemPerCPU = 500
JobSubmitPlugins = (null)
"""
PARTITIONS = """\
PartitionName=main Default=YES QoS=N/A MaxNodes=4 MaxTime=2-00:00:00 TotalNodes=8 MaxMemPerNode=UNLIMITED
PartitionName=long Default=NO MaxNodes=UNLIMITED MaxTime=UNLIMITED TotalNodes=3 JobDefaults=DefCpuPerGPU=8
PartitionName=shared Default=NO MaxCPUsPerNode=8 MaxMemPerNode=4096 DenyQos=brief AllowAccounts=lab
PartitionName=capped Default=NO QoS=gpus OverSubscribe=EXCLUSIVE
"""
QOS = """\
normal|||||||
brief|DenyOnLimit|00:30:00|||||
exempt|PartitionMaxNodes,PartitionTimeLimit||||||
gpus|||gres/gpu=16,mem=1.50T||||
large|OverPartQOS||gres/gpu=64||||
larger|||gres/gpu=64||||
small||||cpu=2||node=3|
"""
ASSOCIATIONS = """\
site|lab|lab|||brief,exempt,gpus,large,larger,normal,small||||
site|lab|proj||brief|brief,normal|01:00:00|||
other|x|x|||normal||||
"""
OUTPUT = {
    "config": CONFIG,
    "partition": PARTITIONS,
    "sinfo": "main|64|512000|gpu:a100:8(S:0-1)\nmain|32|128000|(null)\n",
    "reservation": "ReservationName=course StartTime=2026-01-01T00:00:00\n",
    "qos": QOS,
    "user": ASSOCIATIONS,
}


def slurm(**changes):
    """Slurm's clients. None: that one does not answer."""

    def ask(command):
        out = next((text for word, text in (OUTPUT | changes).items() if word in command), None)
        return None if out is None else Answer(code=0, out=out, err="")

    return ask


def demand(**job):
    return demand_of(Job(**{"executor": "slurm", "time_limit_min": 60, **job}))


def found(wanted, **changes):
    return [(item.subject, item.certain) for item in objections(read_site(slurm(**changes)), wanted)]


@pytest.mark.parametrize(
    ("job", "expected"),
    [
        ({"nodes": 4, "spare_nodes": 9, "time_limit_min": 2880, "gpus_per_node": 8}, []),
        ({"time_limit_min": 2881, "nodes": 5}, [("time", True), ("nodes", True)]),
        ({"time_limit_min": 2881, "nodes": 5, "qos": "exempt"}, []),
        ({"nodes": 9, "qos": "exempt"}, [("nodes", True)]),
        ({"time_limit_min": 2881, "partition": "main,long"}, []),
        ({"time_limit_min": 2881, "sbatch": {"time-min": "1:00:00"}}, []),
        ({"time_limit_min": 2881, "sbatch": {"reservation": "course"}}, [("time", False)]),
        ({"qos": "brief"}, [("time", True)]),
        ({"account": "proj"}, [("time", True)]),  # by its default QOS
        ({"account": "proj", "qos": "normal"}, []),
        ({"account": "proj", "qos": "normal", "time_limit_min": 61}, [("time", True)]),
        ({"qos": "small", "cpus_per_node": 4, "nodes": 4}, [("cpus", True), ("nodes", True)]),
        ({"partition": "shared", "cpus_per_node": 9}, [("cpus", True)]),
        ({"partition": "shared", "cpus_per_node": 5, "sbatch": {"mem_per_cpu": "1G"}}, [("memory", True)]),
        ({"partition": "shared", "sbatch": {"mem": "0"}}, []),
        ({"partition": "shared", "qos": "brief", "time_limit_min": 9}, [("qos", True)]),
        ({"partition": "shared", "account": "proj", "qos": "normal"}, [("account", False)]),
        ({"partition": "capped", "nodes": 3, "gpus_per_node": 8, "qos": "larger"}, [("gpus", True)]),
        ({"partition": "capped", "nodes": 3, "gpus_per_node": 8, "qos": "large"}, []),
        ({"partition": "capped", "nodes": 2, "sbatch": {"mem": "769G"}}, [("memory", True)]),
        ({"sbatch": {"gres": "gpu:a100:9"}}, [("gpus", False)]),
        ({"account": "x"}, [("account", True)]),
        ({"qos": "unheard"}, [("qos", False)]),
        ({"partition": "typo"}, [("partition", False)]),
        ({"sbatch": {"reservation": "typo"}}, [("reservation", False)]),
    ],
)
def test_a_request_is_compared_with_the_limits_that_apply(job, expected):
    assert found(demand(**job)) == expected


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"config": CONFIG + "JobSubmitPlugins = lua\n"}, [("time", False)]),
        ({"qos": None}, [("time", False)]),
        ({"user": None}, [("time", False)]),
        ({"config": None}, [("time", False)]),
        ({"config": "AccountingStorageType = (null)\n"}, [("time", True)]),
        ({"partition": None}, []),
        (dict.fromkeys(OUTPUT, "Welcome|to|the=cluster\n\0"), []),
    ],
)
def test_what_is_not_known_refuses_nothing(changes, expected):
    assert found(demand(time_limit_min=9999), **changes) == expected


def test_limits_that_are_not_enforced_do_not_count():
    assert found(demand(qos="brief"), config=CONFIG + "AccountingStorageEnforce = none\n") == []


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("-N2-9", []),  # neither a time nor the upper end of a range is a demand
        ("-t 3-0", [("time", True)]),
        ("-p shared --ntasks-per-node=3 -c3", [("cpus", True)]),
        ("-p shared -n4 --ntasks-per-node=9", []),
        ("-q gpus -N3 --gpus=17", [("gpus", True)]),
    ],
)
def test_a_script_is_judged_by_its_own_options(header, expected, tmp_path):
    (tmp_path / "job.sh").write_text(f"#!/bin/sh\n#SBATCH {header}\n")
    read = from_script(tmp_path / "job.sh", environment={}, ask=slurm())
    assert found(demand_of(Job(**read.settings["job"]), read.submission)) == expected


@pytest.mark.parametrize(
    ("job", "spares"),
    [
        ({"nodes": 1}, 2),
        ({"nodes": 3}, 1),
        ({"nodes": 4, "qos": "exempt"}, 2),
        ({"nodes": 2, "qos": "gpus", "gpus_per_node": 8}, 0),
        ({"nodes": 3, "partition": "long,main"}, 1),
    ],
)
def test_spares_stay_within_the_limits(job, spares):
    assert possible_spares(read_site(slurm()), demand(**job), 2) == spares


@pytest.mark.parametrize(
    ("job", "warnings"),
    [
        ({}, ["job.sbatch.mem", "job.cpus_per_node"]),
        ({"cpus_per_node": 64, "gpus_per_node": 1, "ranks_per_node": 1}, []),
        ({"sbatch": {"exclusive": "", "mem": "0"}}, []),
        ({"partition": "long", "sbatch": {"mem": "9G"}}, []),
    ],
)
def test_small_defaults_are_warned_of(job, warnings):
    settings = {"executor": "slurm", "command": ["true"], "gpus_per_node": 2, "ranks_per_node": 2, **job}
    config = parse({"job": settings}, source="test", bases=[])
    arguments = (read_site(slurm()), demand_of(config.job), config)
    said = [*too_little_memory(*arguments), *too_few_cpus(*arguments)]
    assert [text.partition(":")[0] for text in said] == warnings


@pytest.fixture
def load(tmp_path, monkeypatch):
    monkeypatch.setattr("ciuic.cli.launch.settings.QueryDeadline", lambda _: slurm())

    def job_of(*lines, **variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        (tmp_path / "a.toml").write_text('[job]\nexecutor = "slurm"\ncommand = ["true"]\n' + "\n".join(lines))
        return load_recipe(tmp_path / "a.toml").job

    return job_of


def test_the_default_time_limit_is_one_that_the_site_grants(load):
    assert load().time_limit_min == 2880
    assert load('qos = "brief"').time_limit_min == 30
    assert load('qos = "exempt"').time_limit_min == Job().time_limit_min
    assert load("time_limit_min = 9999").time_limit_min == 9999
    assert job_defaults.with_defaults({"executor": "slurm", "qos": "brief"}, slurm())["time_limit_min"] == 30


def test_variables_of_sbatch_become_settings(load):
    job = load(SBATCH_ACCOUNT="proj", SBATCH_TIMELIMIT="2:00", SBATCH_EXCLUSIVE="", SBATCH_MEM_PER_NODE="4G")
    assert (job.account, job.time_limit_min, job.sbatch) == ("proj", 2, {"exclusive": "", "mem": "4G"})
    with pytest.raises(ConfigError, match=r"job\.partition"):
        load(SBATCH_PARTITION="a; b")


def test_a_variable_that_is_not_used_is_named():
    job = {
        "executor": "slurm",
        "partition": "a",
        "qos": "q",
        "gpus_per_node": 2,
        "sbatch": {"mem_per_gpu": "1"},
    }
    names = ["SBATCH_EXPORT", "SBATCH_GRES", "SBATCH_MEM_PER_NODE", "SBATCH_PARTITION"]
    before = dict(job)
    unused = apply_variables(job, dict.fromkeys(names, "b") | {"SBATCH_QOS": "q", "SBATCH_ACCOUNT": ""})
    assert ([item.where for item in unused], job) == (names, before)


@pytest.mark.parametrize("variable", ["SBATCH_CLUSTERS", "SLURM_CLUSTERS"])
def test_only_the_local_cluster_is_accepted(variable, load):
    def refusals(name, ask):
        return [code_of(item.what) for item in cluster_problems(load(**{variable: name}), ask)]

    assert refusals("Site", slurm()) == []
    assert refusals("site,other", slurm()) == ["sbatch.other_cluster"]
    assert refusals("site", slurm(config=None)) == ["limits.cluster_unknown"]
