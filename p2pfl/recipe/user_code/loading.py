"""Imports user-defined functions from modules or files, and reports the file and line of their errors.

Importing runs code, so use this module only with strings that come from the local user.
"""

import functools
import hashlib
import importlib.util
import linecache
import multiprocessing
import os
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from p2pfl.errors import P2pflError, UsageError
from p2pfl.recipe.user_code import objects
from p2pfl.recipe.user_code.fresh_state import watch
from p2pfl.runtime.input_paths import input_path
from p2pfl.runtime.opened_files import OpenedFiles, records_imports
from p2pfl.specs import is_file_function_reference, load_function, parse_name, plugins
from p2pfl.specs.calling import SEEDING, seeded
from p2pfl.text_files import decode

# Settings that may name a custom function. `model` is handled separately.
PLUGIN_SETTINGS = ("algorithm", "compressor", "robust", "optimizer", "lr_schedule", "loss", "topology")

_EXIT_MESSAGE = 'the code exits the program. Move script-only code under an if __name__ == "__main__": guard.'
_PACKAGE_DIR = Path(__file__).resolve().parents[2]
_loaded_files: dict[str, Path] = {}  # imported files, by module name
_modified_ns: dict[str, int] = {}  # latest modification time of the code in each file's folder, in nanoseconds
_added_search_paths: list[str] = []  # folder of the most recently imported file
_imported_modules: set[str] = set()  # modules that were first imported by the user's files
_import_reads: dict[Path | str, OpenedFiles] = {}  # the files that an import has read, by code file or module name
_import_draws: dict[Path | str, list[Callable[[], None]]] = {}  # likewise, the generators that it has used


class _UncachedLoader(SourceFileLoader):
    """A source loader that bypasses Python's bytecode cache.

    The cache misses edits that are made within the same second and leave the file size unchanged.
    """

    def get_code(self, fullname: str) -> CodeType:
        path = self.get_filename(fullname)
        source = decode(self.get_data(path)).text.replace("\r\n", "\n").replace("\r", "\n")
        code: CodeType = self.source_to_code(source, path)
        _cache_source(path, source)
        return code


def _cache_source(path: str, text: str) -> None:
    """Cache a file's source as it was imported, so that later edits do not affect tracebacks or comparisons."""
    linecache.cache[path] = (len(text), None, text.splitlines(keepends=True), path)  # mtime None prevents reloading


def register_custom_functions(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Import and register the custom functions that the settings refer to.

    Importing runs code, so the settings must come from the local user.

    Args:
        settings: The settings. Values may be lists, as in a sweep. Values that name no function are left unchanged.

    Returns:
        A copy of the settings in which Python objects are replaced by their registered names.

    Raises:
        UsageError: A module, file or function does not exist, or importing it fails.
    """
    registered = dict(settings)
    for key in PLUGIN_SETTINGS:
        value = settings.get(key)
        if isinstance(value, list | tuple):
            registered[key] = [register_function(key, item) for item in value]
        elif value is not None:
            registered[key] = register_function(key, value)
    return registered


def register_function(key: str, value: object) -> object:
    """Register the custom function that a setting's value is or names, and return the value as a string."""
    if key == "topology" and not callable(value) and not isinstance(value, str):
        return value  # graphs and matrices are serialized elsewhere
    if not isinstance(value, str):
        watch(value)
        built_in = [
            name for name, make in _built_in_implementations(key).items() if getattr(make, "make", make) is value
        ]
        return built_in[0] if built_in else objects.register_object(value)
    parsed = plugins.split_function_spec(value)
    if parsed is None or parse_name(value) in _built_in_implementations(key):
        return value
    if objects.is_received(parsed[0]):
        watch(plugins.get_function(key, parsed[0]))
        return value
    if objects.is_in_memory_name(value):
        if not plugins.was_passed_as_object(parsed[0]):
            raise UsageError(
                f"{key} {value} refers to a Python object that existed only in the program that wrote this recipe. "
                f"Pass the object again as {key}=."
            )
        watch(plugins.get_function(key, parsed[0]))
        return value
    script_function = objects.find_in_main_script(parsed[0])
    if script_function is not None:  # importing the script would run it a second time
        watch(script_function)
        objects.register_script_function(parsed[0], script_function)
        return value
    function = import_user_function(parsed[0])
    for name in (parsed[0], plugins.strip_directory(parsed[0])):  # other peers store the file in other folders
        plugins.register(name, function)
    return value


def _built_in_implementations(key: str) -> Mapping[str, object]:
    """Return p2pfl's built-in implementations for a setting, by name."""
    from p2pfl.averaging.algorithms.named import ALGORITHMS  # these import PyTorch
    from p2pfl.averaging.compression.registry import COMPRESSORS
    from p2pfl.averaging.robust.registry import RULES
    from p2pfl.graphs import named
    from p2pfl.optimization.losses import LOSSES
    from p2pfl.optimization.named import OPTIMIZERS, SCHEDULES

    names: Mapping[str, Mapping[str, object]] = {
        "algorithm": ALGORITHMS,
        "compressor": COMPRESSORS,
        "robust": RULES,
        "optimizer": OPTIMIZERS,
        "lr_schedule": SCHEDULES,
        "loss": {"auto": None, **LOSSES},
        "topology": dict.fromkeys(named.NAMES),
    }
    return names.get(key, {})


def import_user_function(text: str, *, keeps_state: bool = False) -> Callable[..., Any]:
    """Import a user-defined function given as `package.module:function` or `folder/file.py:function`.

    Each file is imported under a unique module name, so files named `model.py` in two folders do not shadow each other
    or an installed module. A file can import modules from its folder, which is searched last.

    Args:
        keeps_state: Whether the function's state outlives a run, because it cannot affect results. See `fresh_state`.

    Returns:
        The function. Exceptions that it raises are converted to `UsageError` with the file and line.

    Raises:
        UsageError: The module, file or function does not exist, or importing it fails.
    """
    if not is_file_function_reference(text):
        try:
            module_name = text.rpartition(":")[0]
            with nullcontext() if module_name in sys.modules else _record_import(module_name):
                loaded = load_function(text)
            watch(None if keeps_state else loaded)
            return loaded
        except P2pflError:
            raise
        except SystemExit as error:
            raise UsageError(f"{plugins.error_location(error)}{_EXIT_MESSAGE}") from error
        except Exception as error:  # a user's module can raise anything
            raise UsageError(f"{plugins.error_location(error)}{type(error).__name__}: {error}") from error
    name, _, function_name = text.rpartition(":")
    file = _require_file(name)
    with _locate_errors(file.parent), _track_imports():
        module = _import_file(file)
    _modified_ns.setdefault(module.__name__, _latest_mtime_ns(file.resolve().parent))
    function = getattr(module, function_name, None)
    if not callable(function):
        raise UsageError(f"{file} does not define a function {function_name!r}{_list_definitions(module)}")
    watch(None if keeps_state else function)

    @functools.wraps(function, updated=())  # do not copy `__dict__`, which holds a class's methods
    def wrapper(*arguments: Any, **options: Any) -> Any:
        with _locate_errors(file.parent), _track_imports():
            return function(*arguments, **options)

    return wrapper


@contextmanager
def _record_import(key: Path | str) -> Iterator[None]:
    """Record the files and generators that an import uses. All runs share the import, so its seed is constant."""
    draws = _import_draws[key] = []
    with ExitStack() as stack:
        if SEEDING.get() is not None:
            from p2pfl.runtime.random_state import record_rng_use  # imports PyTorch

            stack.enter_context(seeded("import", seed=0))
            stack.enter_context(record_rng_use(draws))
        if records_imports():
            stack.enter_context(_import_reads.setdefault(key, OpenedFiles()).record())
        yield


def _import_key(reference: str) -> Path | str:
    location = reference.rpartition(":")[0]
    return input_path(location).resolve() if location.endswith(".py") else location


def continue_import_draws(reference: str) -> None:
    """In a simulation, give each global generator that a function's file has seeded the state after the import.

    The function then returns the same data as on a live peer, which calls it right after the import.
    """
    if SEEDING.get() is not None:
        for set_state in _import_draws.get(_import_key(reference), ()):
            set_state()


def files_read_on_import(reference: str) -> list[Path]:
    """Return the files that the user's code has read while `import_user_function` imported a function."""
    return list(_import_reads.get(_import_key(reference), OpenedFiles()).states)


def unload_modified_files() -> None:
    """Unload user files if their code or a file read on import has changed, as it may between runs in a notebook."""
    for name, path in list(_loaded_files.items()):
        reads = _import_reads.get(path, OpenedFiles()).states
        has_same_data = all(state.matches(file) for file, state in reads.items())
        lacks_record = records_imports() and path not in _import_reads
        if lacks_record or not has_same_data or _latest_mtime_ns(path.parent) != _modified_ns.get(name):
            _import_reads.pop(path, None)
            sys.modules.pop(name, None)
            _modified_ns.pop(name, None)
            del _loaded_files[name]
            _unload_folder_modules(path.parent)


def added_search_paths() -> tuple[str, ...]:
    """Return the entries of `sys.path` that were added so that a user's file can import the modules beside it."""
    return tuple(_added_search_paths)


def loaded_user_modules() -> list[ModuleType]:
    """Return the modules loaded from the user's files, including the local modules that those files import."""
    modules = [sys.modules[name] for name in (*_loaded_files, *_imported_modules) if name in sys.modules]
    files = [getattr(module, "__file__", None) for module in modules]  # built-in modules have no file
    return [module for module, file in zip(modules, files, strict=True) if file and not plugins.is_library_file(file)]


def error_location_for_object(instance: object, error: BaseException) -> str:
    """Return "FILE, line N: " for an error in the user code that defines an object's class, or "" if unknown."""
    file = _loaded_files.get(type(instance).__module__)
    return error_location_in_folder(file.parent, error) if file is not None else ""


def error_location_in_folder(folder: Path, error: BaseException) -> str:
    """Return "FILE, line N: " for an exception's innermost traceback frame in `folder`, or "" if there is none."""
    if isinstance(error, SyntaxError) and error.filename and _is_user_file_in(folder, error.filename):
        return f"{_display_path(error.filename)}, line {error.lineno}: "
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if _is_user_file_in(folder, frame.filename)]
    return f"{_display_path(frames[-1].filename)}, line {frames[-1].lineno}: " if frames else ""


def _require_file(name: str) -> Path:
    file = input_path(name)
    if not file.is_file():
        raise UsageError(f"the file {file.absolute()} does not exist. Check the path.")
    return file


def _import_file(file: Path) -> ModuleType:
    path = file.resolve()
    name = f"{path.stem}_{hashlib.sha256(str(path).encode()).hexdigest()[:12]}"
    if name in sys.modules:
        return sys.modules[name]
    _ChildImporter.add(name, path)
    spec = _prepare_import(name, path)
    assert spec is not None
    assert spec.loader is not None  # guaranteed because the file name ends in .py
    module = importlib.util.module_from_spec(spec)
    _loaded_files[name] = path
    sys.modules[name] = module  # dataclasses and pickle look up the module here
    try:
        with _record_import(path):
            spec.loader.exec_module(module)
    except BaseException:
        del sys.modules[name]
        raise
    return module


def _prepare_import(name: str, path: Path) -> ModuleSpec | None:
    """Make the modules beside a file importable, and return the file's module spec."""
    _set_search_folder(str(path.parent))
    return importlib.util.spec_from_file_location(name, path, loader=_UncachedLoader(name, str(path)))


class _ChildImporter:
    """An import hook for the user's files, which installs itself in every child process of `multiprocessing`.

    A child that is not forked, such as a DataLoader worker, receives the user's
    classes by the name of their module. No file has that name, because it contains a hash of the path.
    """

    def __init__(self) -> None:
        self._files: dict[str, Path] = {}

    @classmethod
    def add(cls, name: str, path: Path) -> None:
        """Let all later child processes import a file under this name."""
        # A child unpickles `_config` before its function and arguments. There is no public hook that runs so early.
        inherited = vars(multiprocessing.current_process()).get("_config", {})
        inherited.setdefault(__name__, cls())._files[name] = path

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        sys.meta_path.append(self)

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return _prepare_import(name, self._files[name]) if name in self._files else None


def _set_search_folder(folder: str) -> None:
    """Add a folder to `sys.path`, replacing the folder that was added for the previously imported file."""
    if _added_search_paths == [folder]:
        return
    for previous in _added_search_paths:
        if previous in sys.path:
            sys.path.remove(previous)
        _unload_folder_modules(Path(previous))
    _added_search_paths[:] = [folder] if folder not in sys.path else []
    sys.path.extend(_added_search_paths)


def _unload_folder_modules(folder: Path) -> None:
    """Unload the modules that user files imported from `folder`, but not those imported by the main program."""
    for name in sorted(_imported_modules, reverse=True):  # a namespace package finds its path through its parent
        module = sys.modules.get(name)
        # A namespace package (a folder without __init__.py) has no `__file__`.
        location = getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), None)
        if location is not None and _is_user_file_in(folder, location):
            del sys.modules[name]
            _imported_modules.remove(name)


@contextmanager
def _track_imports() -> Iterator[None]:
    before = {**sys.modules}
    try:
        yield
    finally:  # compare identity, because a module from another folder may have had the same name
        new = {name for name, module in [*sys.modules.items()] if before.get(name) is not module} - _loaded_files.keys()
        _imported_modules.update(new)
        for file in [getattr(sys.modules.get(name), "__file__", None) for name in new]:
            if isinstance(file, str) and file.endswith(".py") and not plugins.is_library_file(file):
                _cache_source(file, "".join(linecache.updatecache(file)))


def _latest_mtime_ns(folder: Path) -> int:
    """Return the latest modification time of the code in a folder, and of the imported code in its subfolders."""
    prefix = os.path.normcase(folder).rstrip(os.sep) + os.sep  # comparing `Path` objects is many times slower
    names = [module.__file__ or "" for module in loaded_user_modules()]
    imported = [Path(name) for name in names if os.path.normcase(name).startswith(prefix)]
    files = [*folder.glob("*.py"), *filter(Path.exists, imported)]
    return max((file.stat().st_mtime_ns for file in files), default=0)


@contextmanager
def _locate_errors(folder: Path) -> Iterator[None]:
    """Convert exceptions from the user code in `folder` into a `UsageError` that gives the file and line."""
    try:
        yield
    except P2pflError:
        raise  # these messages already include a fix
    except SystemExit as error:
        raise UsageError(f"{error_location_in_folder(folder, error)}{_EXIT_MESSAGE}") from error
    except ModuleNotFoundError as error:
        raise UsageError(f"{error_location_in_folder(folder, error)}{error}. Install the missing package.") from error
    except Exception as error:  # user code can raise anything
        text = str(error) if isinstance(error, OSError) else getattr(error, "msg", None) or str(error)
        raise UsageError(
            f"{error_location_in_folder(folder, error)}{type(error).__name__}: {text}"
            f"{_missing_file_hint(folder, error)}"
        ) from error


def _missing_file_hint(folder: Path, error: Exception) -> str:
    """Return a hint if a file that was not found in the current directory exists next to the user's code."""
    name = getattr(error, "filename", None)
    if isinstance(error, FileNotFoundError) and isinstance(name, str) and (folder / name).exists():
        return f". The file is in the same folder as your code, so use Path(__file__).with_name({name!r})."
    return ""


def _list_definitions(module: ModuleType) -> str:
    """Return an error message suffix that lists the public functions and classes defined in a module."""
    defined_names = [
        name
        for name, value in vars(module).items()
        if callable(value) and not name.startswith("_") and getattr(value, "__module__", "") == module.__name__
    ]
    return f". It defines: {', '.join(defined_names)}." if defined_names else ""


def _is_user_file_in(folder: Path, filename: str) -> bool:
    path = Path(filename).resolve()
    installed = path.is_relative_to(_PACKAGE_DIR) or "site-packages" in path.parts
    return path.is_relative_to(folder.resolve()) and not installed


def _display_path(filename: str) -> str:
    """Return a path relative to the current directory if it is inside that directory, and unchanged otherwise."""
    path = Path(filename)
    return str(path.relative_to(Path.cwd())) if path.is_relative_to(Path.cwd()) else filename
