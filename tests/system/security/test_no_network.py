"""A job opens no connection that it was not asked for.

It runs in a network namespace of its own, where the kernel counts the attempts of all its processes and libraries.
"""

import pytest

JOB = "-m hpctrain.train run.dir=run training.max_steps=2 training.evaluate_every=0"
NUMPY = f"{JOB} model.engine=numpy run.curves=false"
LOOPBACK = "PATH=$PATH:/usr/sbin:/sbin ip link set lo up"
NONE = {"without route": 0, "tcp": 0, "udp": 0}


@pytest.fixture
def attempts(hosts, launch, tmp_path):
    def attempts(line):
        script = f"{line} && cat /proc/net/snmp >ipv4 && (cat /proc/net/snmp6 >ipv6 || true)"
        assert launch("unshare", "--net", "sh", "-c", script, cwd=tmp_path, timeout=180).returncode == 0
        counters = dict(map(str.split, (tmp_path / "ipv6").read_text().splitlines()))
        rows = map(str.split, (tmp_path / "ipv4").read_text().splitlines())
        for names in rows:
            counters |= {names[0] + name: value for name, value in zip(names, next(rows), strict=True)}
        return {
            "without route": int(counters["Ip:OutNoRoutes"]) + int(counters.get("Ip6OutNoRoutes", 0)),
            "tcp": int(counters["Tcp:ActiveOpens"]),
            "udp": int(counters["Udp:OutDatagrams"]) + int(counters.get("Udp6OutDatagrams", 0)),
        }

    return attempts


def test_attempts_are_counted(attempts):
    connect = "(bash -c 'echo >/dev/tcp/127.0.0.1/9' || true)"
    counted = attempts(f"{connect} && {LOOPBACK} && {connect} && bash -c 'echo >/dev/udp/127.0.0.1/9'")
    assert counted == {"without route": 1, "tcp": 1, "udp": 1}


@pytest.mark.parametrize(
    "job",
    [
        NUMPY,
        pytest.param(f"{JOB} run.metrics_to=[tensorboard,prometheus] checkpoint.backup=copies", marks=pytest.mark.slow),
    ],
)
def test_local_ranks_make_none(attempts, job):
    assert attempts(f"{LOOPBACK} && python {job} run.local_ranks=2") == NONE


@pytest.mark.slow
def test_ranks_of_mpi_connect_only_to_their_launcher(attempts):
    assert attempts(f"{LOOPBACK} && mpirun -n 2 python {NUMPY}") == {**NONE, "tcp": 2}
