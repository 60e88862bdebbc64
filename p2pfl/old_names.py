"""Keeps the import paths of earlier releases working, and lets modules re-export names lazily.

The tables list the modules that a release's examples and guides imported, and the modules that defined its public
names.
"""

import importlib
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

# Importing one of these paths emits a DeprecationWarning.
DEPRECATED: Mapping[str, str] = {
    "p2pfl.analysis.measured": "p2pfl.analysis.loading.interface",
    "p2pfl.analysis.plates": "p2pfl.analysis.report.figures",
    "p2pfl.grid.node.connecting": "p2pfl.grid.client",
    "p2pfl.home": "p2pfl.storage.keys.network_keys",
    "p2pfl.ledger": "p2pfl.storage.budget.ledger",
    "p2pfl.local": "p2pfl.live.local",
    "p2pfl.peer": "p2pfl.live.peer",
    "p2pfl.simulation.sweep": "p2pfl.simulation.sweeps.sweep",
    "p2pfl.statistics": "p2pfl.live.statistics.secure_statistics",
    "p2pfl.topology_files": "p2pfl.recipe.topology_files",
}
# These paths import without a warning. Hashes of user code keep using the old path (see `released_path`).
MOVED: Mapping[str, str] = {
    "p2pfl.analysis.figures": "p2pfl.analysis.plots.curves",
    "p2pfl.analysis.lettering": "p2pfl.analysis.plots.labels",
    "p2pfl.analysis.report": "p2pfl.analysis.report.compose",  # a package now, which exports the names itself
    "p2pfl.analysis.report_figures": "p2pfl.analysis.report.figures",
    "p2pfl.analysis.runs": "p2pfl.analysis.loading.run",
    "p2pfl.analysis.style": "p2pfl.analysis.plots.style",
    "p2pfl.cli.scenarios": "p2pfl.cli.demo.scenarios",
    "p2pfl.grid.safe.files": "p2pfl.learning.inference.predictor",
    "p2pfl.learning.data": "p2pfl.data.sources.load",
    "p2pfl.learning.examples": "p2pfl.data.examples",
    "p2pfl.learning.keyboard_gains": "p2pfl.cli.demo.compare_keyboards",
    "p2pfl.learning.member_gains": "p2pfl.cli.demo.compare_members",
    "p2pfl.learning.models": "p2pfl.learning.models.named",  # also a package now
    "p2pfl.learning.torch_learner": "p2pfl.learning.training.torch_learner",
    "p2pfl.live.secure_statistics": "p2pfl.live.statistics.secure_statistics",
    "p2pfl.simulation.data_split": "p2pfl.simulation.setup.data_split",
    "p2pfl.simulation.resolve": "p2pfl.simulation.setup.resolve",
    "p2pfl.simulation.simulated_run": "p2pfl.simulation.results.simulated_run",
    "p2pfl.storage.ledger": "p2pfl.storage.budget.ledger",
    "p2pfl.storage.network_keys": "p2pfl.storage.keys.network_keys",
}
_REMOVED_PACKAGES = {"p2pfl.grid.safe"}  # Python imports the parent of an old path first
_INTERNAL_PACKAGES = {"importlib", "_frozen_importlib", __name__.partition(".")[0]}


class MovedModuleFinder(MetaPathFinder, Loader):
    """An import hook that resolves the old path of a moved module to the module at its current path."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a module spec if `fullname` is the old path of a moved module, otherwise None."""
        if fullname in _REMOVED_PACKAGES:
            return ModuleSpec(fullname, None, is_package=True)
        return ModuleSpec(fullname, self) if fullname in MOVED or fullname in DEPRECATED else None

    def exec_module(self, module: ModuleType) -> None:
        """Register a moved module under its old import path, so that both paths refer to the same module object."""
        old = module.__name__
        if old in DEPRECATED:
            _warn_deprecated(old, DEPRECATED[old])
        sys.modules[old] = importlib.import_module(DEPRECATED.get(old) or MOVED[old])


def install_import_hook() -> None:
    """Install the import hook that resolves old module paths when the regular import system finds nothing."""
    if not any(isinstance(finder, MovedModuleFinder) for finder in sys.meta_path):
        sys.meta_path.append(MovedModuleFinder())


def released_path(module: str) -> str:
    """Return the import path that a module had before it was moved, or its current path if it is not in `MOVED`."""
    return next((old for old, new in MOVED.items() if new == module), module)


def released_name(value: Any) -> str:
    """Return the qualified name of a function or class, using its old name if its p2pfl module has an alias for it."""
    name, dot, rest = str(value.__qualname__).partition(".")
    if str(value.__module__).startswith("p2pfl.") and name in (names := vars(sys.modules[value.__module__])):
        name = next((alias for alias, item in names.items() if item is names[name] and alias != name), name)
    return name + dot + rest


def lazy_getattr(package: str, source_modules: Mapping[str, str], *, deprecated: bool = False) -> Callable[[str], Any]:
    """Return a module-level `__getattr__` that lazily imports each name from the module given in `source_modules`.

    A name that maps to the submodule of the same name resolves to that submodule itself.
    """

    def __getattr__(name: str) -> Any:  # noqa: N807  # used as a module's `__getattr__`
        if name not in source_modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        if deprecated:
            _warn_deprecated(f"{package}.{name}", f"{source_modules[name]}.{name}")
        module = importlib.import_module(source_modules[name])
        return module if source_modules[name] == f"{package}.{name}" else getattr(module, name)

    return __getattr__


def _warn_deprecated(old: str, new: str) -> None:
    """Emit a DeprecationWarning for an old import path, attributed to the importing code rather than to importlib."""
    level, frame = 1, sys._getframe()
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] in _INTERNAL_PACKAGES:
        frame = frame.f_back
        level += "_bootstrap" not in frame.f_code.co_filename  # `warnings` does not count importlib's bootstrap frames
    warnings.warn(f"{old} is deprecated because it has moved to {new}", DeprecationWarning, stacklevel=level)
