"""Tests for importing user functions from files and modules: lookup, isolation and error locations."""

import importlib
import importlib.util
import multiprocessing
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2pfl.errors import DataError, UsageError
from p2pfl.recipe.user_code.loading import import_user_function, unload_modified_files
from tests.support.messages import mentions, naming


@pytest.fixture(autouse=True)
def _restore_imports(tmp_path: Path) -> Iterator[None]:
    path = [*sys.path]
    yield
    sys.path[:] = path
    for name, module in list(sys.modules.items()):
        if (getattr(module, "__file__", None) or "").startswith(str(tmp_path)):
            del sys.modules[name]


def write_file(file: Path, text: str) -> str:
    file.parent.mkdir(exist_ok=True)
    file.write_text(text, encoding="utf-8")
    return str(file)


@pytest.mark.slow
def test_function_is_imported_by_file_path_from_any_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_file(tmp_path / "my study" / "data.py", "def examples(): return 7\n")
    monkeypatch.chdir(tmp_path)
    assert import_user_function("my study/data.py:examples")() == 7
    monkeypatch.chdir(tmp_path / "my study")
    assert import_user_function("data.py:examples")() == 7


def test_same_name_files_are_separate_modules_with_own_siblings(tmp_path: Path) -> None:
    for number, name in enumerate(("one", "two")):
        write_file(tmp_path / name / "parts_of_it.py", f"NUMBER = {number}\n")
        write_file(tmp_path / name / "model.py", "import parts_of_it\ndef number(): return parts_of_it.NUMBER\n")
    first, second = (import_user_function(f"{tmp_path}/{name}/model.py:number") for name in ("one", "two"))
    assert (first(), second(), first()) == (0, 1, 0)


@pytest.mark.parametrize("file", ["__init__.py", "small.py"])  # without __init__.py, it is a namespace package
def test_same_name_sibling_packages_are_isolated(tmp_path: Path, file: str) -> None:
    module = "nets_of_it.small" if file == "small.py" else "nets_of_it"
    for number, name in enumerate(("one", "two")):
        write_file(tmp_path / name / "model.py", f"from {module} import NUMBER\ndef number(): return NUMBER\n")
        write_file(tmp_path / name / "nets_of_it" / file, f"NUMBER = {number}\n")
    assert [import_user_function(f"{tmp_path}/{name}/model.py:number")() for name in ("one", "two")] == [0, 1]


@pytest.mark.slow
def test_each_file_imports_its_own_sibling_module(tmp_path: Path) -> None:
    results = []
    for folder in "abc":
        write_file(tmp_path / folder / "beside_many.py", f"value = {folder!r}\n")
        code = "from beside_many import value\ndef f(): return value\n"
        results.append(import_user_function(f"{write_file(tmp_path / folder / 'model.py', code)}:f")())
    assert results == ["a", "b", "c"]


def test_modules_imported_by_main_program_are_not_unloaded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_file(tmp_path / "helpers_of_it.py", "class Thing: pass\n")
    path = write_file(tmp_path / "model.py", "import helpers_of_it\ndef f(): return 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    helpers = importlib.import_module("helpers_of_it")
    assert import_user_function(f"{path}:f")() == 1
    write_file(tmp_path / "model.py", "def f(): return 22\n")
    unload_modified_files()
    assert import_user_function(f"{path}:f")() == 22
    assert sys.modules["helpers_of_it"] is helpers  # otherwise its objects could not be pickled


def test_modified_files_are_reimported_only_between_runs(tmp_path: Path) -> None:
    write_file(tmp_path / "sizes.py", "SIZE = 3\n")
    path = write_file(tmp_path / "model.py", "import sizes\ndef size(): return sizes.SIZE\n")
    assert import_user_function(f"{path}:size")() == 3
    write_file(tmp_path / "sizes.py", "SIZE = 44\n")
    assert import_user_function(f"{path}:size")() == 3  # unchanged during a run
    unload_modified_files()
    assert import_user_function(f"{path}:size")() == 44


def test_user_file_does_not_shadow_installed_module(tmp_path: Path) -> None:
    write_file(tmp_path / "numpy.py", "raise SystemExit\n")
    path = write_file(tmp_path / "json.py", "import numpy\ndef where(): return numpy.__file__\n")
    assert import_user_function(f"{path}:where")() == importlib.util.find_spec("numpy").origin
    assert sys.modules["json"].__name__ == "json"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("def f(:\n", ("code.py", "line 1", "SyntaxError: invalid syntax")),
        ("\nimport nowhere\n", ("code.py", "line 2", "'nowhere'", "Install")),
        ("def f():\n    return 1 / 0\n", ("code.py", "line 2", "ZeroDivisionError: division by zero")),
        ("def g(): pass\n", ("code.py", "function 'f'", "g")),
        (
            "def f():\n    open('rows.txt')\n",
            ("'rows.txt'", "Path(__file__).with_name('rows.txt')"),
        ),
    ],
)
def test_error_in_user_code_is_reported_with_location(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, facts: tuple[str, ...]
) -> None:
    clone = tmp_path / "p2pfl"  # many users work inside a clone of the repository
    clone.mkdir()
    write_file(clone / "study" / "code.py", text)
    write_file(clone / "study" / "rows.txt", "")
    monkeypatch.chdir(clone)
    with pytest.raises(UsageError) as raised:
        import_user_function("study/code.py:f")()
    assert mentions(raised.value, *facts)
    assert str(Path("study/code.py")) in str(raised.value)


def test_p2pfl_error_in_user_code_is_not_wrapped(tmp_path: Path) -> None:
    path = write_file(tmp_path / "data.py", "import p2pfl\ndef f(): return p2pfl.load_data('rows.csv')\n")
    with pytest.raises(DataError, match=naming("does not exist")):
        import_user_function(f"{path}:f")()


def test_missing_file_is_reported() -> None:
    with pytest.raises(UsageError, match=naming("does not exist", Path("/model.py"))):
        import_user_function("nowhere/model.py:f")


def test_same_size_edit_within_one_second_is_detected(tmp_path):
    file = tmp_path / "model.py"
    results = []
    for answer, mtime_ns in ((41, 0), (42, 1000)):
        file.write_text(f"def number():\n    return {answer}\n")
        os.utime(file, ns=(mtime_ns, mtime_ns))
        unload_modified_files()
        results.append(import_user_function(f"{file}:number")())
    assert results == [41, 42]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "facts"),
    [
        ("1 / 0\n", ("line 1: ZeroDivisionError",)),
        ("\ndef f(:\n", ("line 2: SyntaxError",)),
        ("import no_such_one", ("cannot import",)),
        ("import sys\nsys.exit()\n", ("line 2", "exits")),
    ],
)
def test_module_import_error_is_reported_with_line(tmp_path, monkeypatch, text, facts):
    (tmp_path / "module_with_a_fault.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(UsageError, match=naming("module_with_a_fault", *facts)):
        import_user_function("module_with_a_fault:f")


def test_file_that_exits_on_import_is_reported(tmp_path):
    (tmp_path / "script.py").write_text("import sys\n\nsys.exit(0)\n")
    with pytest.raises(UsageError, match=naming("script.py", "line 3", '__name__ == "__main__"')):
        import_user_function(f"{tmp_path / 'script.py'}:f")


@pytest.mark.exhaustive
def test_utf_16_file_saved_on_windows_is_imported(tmp_path):
    (tmp_path / "mine.py").write_text("def f():\r\n    return 'ä'\r\n", encoding="utf-16", newline="")
    assert import_user_function(f"{tmp_path / 'mine.py'}:f")() == "ä"


@pytest.mark.slow
def test_spawned_child_can_use_a_class_from_the_users_file(tmp_path: Path) -> None:
    """This is how a DataLoader worker receives its dataset."""
    write_file(tmp_path / "one" / "codes.py", "CODE = 7\n")
    source = "import codes\nclass Job:\n    def run(self): raise SystemExit(codes.CODE)\n"
    job = import_user_function(write_file(tmp_path / "one" / "data.py", source) + ":Job")()
    import_user_function(write_file(tmp_path / "two" / "data.py", "def other(): ...") + ":other")
    child = multiprocessing.get_context("spawn").Process(target=job.run)
    child.start()
    child.join()
    assert child.exitcode == 7


def test_projects_with_nested_namespace_packages_of_one_name_get_their_own(tmp_path: Path) -> None:
    for number in (1, 2, 3):
        project = tmp_path / str(number)
        (project / "nets/a/b/c").mkdir(parents=True)
        (project / "nets/a/b/c/sizes.py").write_text(f"WIDTH = {number}")
        (project / "model.py").write_text("from nets.a.b.c.sizes import WIDTH\n\ndef width():\n    return WIDTH\n")
        assert import_user_function(f"{project}/model.py:width")() == number
