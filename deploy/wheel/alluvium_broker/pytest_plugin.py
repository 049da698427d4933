"""The fixtures, which pytest finds through the wheel's entry point."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import pytest

from . import Broker


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "alluvium_settings(settings): a dict of broker settings for the alluvium fixture")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    if call.excinfo:
        for name, value in (getattr(item, "funcargs", None) or {}).items():
            if isinstance(value, Broker):
                item.add_report_section(call.when, f"{name} log", value.log)


@pytest.fixture
def alluvium(request: pytest.FixtureRequest) -> Iterator[Broker]:
    """An empty broker for one test, with every protocol on a free port."""
    settings: dict[str, object] = {}
    for marker in reversed(list(request.node.iter_markers("alluvium_settings"))):
        if marker.kwargs or len(marker.args) != 1 or not isinstance(marker.args[0], Mapping):
            raise TypeError('the marker alluvium_settings takes one dict, such as {"num.partitions": 3}')
        settings.update(marker.args[0])
    with Broker(settings) as broker:
        yield broker


@pytest.fixture(scope="session")
def alluvium_session() -> Iterator[Broker]:
    """One broker for all tests of a pytest process."""
    with Broker() as broker:
        yield broker
