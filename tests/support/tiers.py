"""Assigns each test to a tier, and selects the tests of the requested tiers. See `tests/README.md`."""

from collections import defaultdict
from pathlib import Path

import pytest

TIERS = ("fast", "system", "exhaustive")
COLLECTED_TIERS = pytest.StashKey[dict[tuple[Path, str], set[str]]]()  # of a test's cases, by its file and name


def has_file_arguments(config: pytest.Config) -> bool:
    """Return whether the command line names files or single tests, rather than only folders."""
    has_arguments = config.args_source is pytest.Config.ArgsSource.ARGS
    return has_arguments and not all(Path(argument).is_dir() for argument in config.args)


def requested_tiers(config: pytest.Config) -> set[str]:
    """Return the test tiers to run. The default is the fast tier for folders, and all tiers for named files."""
    names = config.getoption("tier") or ["all" if has_file_arguments(config) else "fast"]
    return set(TIERS if "all" in names else names)


def needs_system(item: pytest.Item) -> bool:
    """Return whether a test starts peer processes, a browser or network namespaces, or waits for a long time."""
    marked = any(item.get_closest_marker(name) for name in ("namespaces", "waits"))
    return marked or not {"live", "browser"}.isdisjoint(getattr(item, "fixturenames", ()))


def get_tier(item: pytest.Item) -> str:
    """Return a test's tier. A marker on the test case overrides one on the function, which overrides the file's."""
    for node in reversed(item.listchain()):
        for marker in reversed(node.own_markers):
            if marker.name in TIERS:
                return marker.name
    return "system" if needs_system(item) or item.get_closest_marker("slow") else "fast"


def evenly_spaced(total: int, count: int) -> set[int]:
    """Return `count` evenly spaced indices into `total` items, from the first item to the last."""
    return {round(step * (total - 1) / max(count - 1, 1)) for step in range(count)}


def select_tests(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Remove the tests of tiers that were not requested."""
    tiers = {item: get_tier(item) for item in items}
    cases = defaultdict(list)
    for item in items:
        if marker := item.get_closest_marker("sampled"):
            cases[item.nodeid.partition("[")[0], marker.args[0]].append(item)
    for (_, count), group in cases.items():
        sampled = evenly_spaced(len(group), count)
        tiers.update({item: "exhaustive" for position, item in enumerate(group) if position not in sampled})
    collected = config.stash.setdefault(COLLECTED_TIERS, {})
    for item, tier in tiers.items():
        collected.setdefault((item.path, item.name.partition("[")[0]), set()).add(tier)
    selected = requested_tiers(config)
    config.hook.pytest_deselected(items=[item for item in items if tiers[item] not in selected])
    items[:] = [item for item in items if tiers[item] in selected]
