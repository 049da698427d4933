"""Tests of the installed wheel, which deploy/try-install runs beside the example of deploy/manual/guides/testing.md."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from alluvium_broker import Broker, BrokerError

PYTEST = [sys.executable, "-m", "pytest", "-qs"]


def is_running(pid):
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False


def test_brokers_are_separate(alluvium, alluvium_session):
    alluvium.run("topic", "create", "mine")
    with pytest.raises(BrokerError, match="UNKNOWN_TOPIC"):
        alluvium_session.run("topic", "describe", "mine")


def test_a_wrong_setting_is_named():
    with pytest.raises(BrokerError, match=r"did you mean.*num\.partitions"):
        Broker({"num.partition": 3})


def test_the_users_configuration_is_ignored(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ALLUVIUM_NUM_PARTITIONS", "many")
    Path("alluvium.toml").write_text('"num.partitions" = "many"')
    with Broker({"mqtt.listen": "", "auto.create.topics.enable": False}) as broker:
        assert broker.run("topic", "list", "-O", "name") == ""
        assert broker.mqtt_port == 0
    broker.stop()
    assert "stopped" in broker.log
    assert not is_running(broker.pid)


def test_a_failure_shows_the_log(tmp_path):
    (tmp_path / "test_it.py").write_text("def test(alluvium): assert False")
    assert b"Captured alluvium log" in subprocess.run(PYTEST, cwd=tmp_path, capture_output=True, check=False).stdout


def test_nothing_outlives_a_killed_pytest_that_has_forked(tmp_path):
    (tmp_path / "test_it.py").write_text("""
import os, time
def test(alluvium):
    if child := os.fork():
        print(alluvium.pid, child, flush=True)
    time.sleep(120)
    os._exit(0)
""")
    data = tmp_path / "data"
    data.mkdir()
    with subprocess.Popen(PYTEST, cwd=tmp_path, env={**os.environ, "TMPDIR": str(data)}, stdout=subprocess.PIPE) as inner:
        broker, child = map(int, inner.stdout.readline().split())
        assert any(data.iterdir())
        inner.kill()
    deadline = time.monotonic() + 60
    while is_running(broker) and time.monotonic() < deadline:
        time.sleep(0.05)
    os.kill(child, signal.SIGKILL)
    assert not is_running(broker)
    assert not any(data.iterdir())
