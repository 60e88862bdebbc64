"""Tests for source digests, which compare functions between machines while ignoring comments and formatting."""

import pytest

from p2pfl.recipe.user_code.loading import import_user_function, unload_modified_files
from p2pfl.recipe.user_code.source_digests import hash_function_source

SOURCE = """
import torch

from helper import halved

RATE = 0.5


def mine(beta: float = 1.0):
    'Steps by a half.'
    return lambda x: halved(x) * _twice(beta) * RATE


def _twice(x):
    return 2 * x


def other():
    return 5
"""
HELPER = "def halved(x):\n    return x / 2\n\n\ndef unused():\n    return 1\n"


@pytest.fixture
def digest(tmp_path):
    folders = iter(range(100))

    def compute_digest(source=SOURCE, helper=HELPER, name="mine"):
        folder = tmp_path / str(next(folders))
        folder.mkdir()
        (folder / "helper.py").write_text(helper, newline="")
        (folder / "mine.py").write_text(source, newline="")
        return hash_function_source(import_user_function(f"{folder / 'mine.py'}:{name}"))

    return compute_digest


def test_digest_is_the_same_in_every_python_version(digest):
    assert digest() == "887f69260ed98ede475c212ccf93dc94"


@pytest.mark.slow
def test_digest_ignores_comments_formatting_and_unused_code(digest):
    original = digest()
    assert len(original) == 32
    assert digest(SOURCE.replace("'Steps by a half.'", "# a comment")) == original
    assert digest(SOURCE.replace("\n", "\r\n")) == original
    assert digest(SOURCE.replace("halved(x) * _twice", "halved( x )  *  _twice")) == original
    assert digest(SOURCE.replace("return 5", "return 6")) == original
    assert digest(helper=HELPER.replace("return 1", "return 2")) == original


@pytest.mark.parametrize(
    ("before", "after"),
    [("beta: float = 1.0", "beta: float = 2.0"), ("return 2 * x", "return 3 * x"), ("RATE = 0.5", "RATE = 0.6")],
)
def test_digest_covers_defaults_helpers_and_constants(digest, before, after):
    assert digest(SOURCE.replace(before, after)) != digest()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "change", ["CONFIG['beta'] = 0.5", "CONFIG.update(beta=0.5)", "CONFIG['rates'].append(0.5)", "mine.beta = 0.5"]
)
def test_digest_covers_module_level_mutations(digest, change):
    source = f"CONFIG = dict(rates=[])\ndef mine():\n    return CONFIG\n{change}\n"
    assert digest(source) != digest(source.replace("0.5", "0.9"))


def test_digest_ignores_mutations_of_unused_objects(digest):
    source = "import sys\ndef mine():\n    return sys.maxsize\nsys.path[:0] = [][:1]\nOTHER = {}\nOTHER['a'] = 1\n"
    assert digest(source) == digest(source.replace("1", "2")) != ""


@pytest.mark.parametrize("line", ["rows = torch.add(1, len('ann'))", "nn.init.zeros_(torch.ones(len('ann')))"])
def test_digest_ignores_module_level_library_calls(digest, line):
    source = f"import torch\nfrom torch import nn\ndef mine():\n    return torch.ones(1), nn\n{line}\n"
    assert digest(source) == digest(source.replace("ann", "bob")) != ""


def test_digest_covers_mutations_of_sibling_module(digest):
    source = "import helper\nhelper.RATE = 0.5\ndef mine():\n    return helper.RATE\n"
    assert digest(source) != digest(source.replace("0.5", "0.9"))


@pytest.mark.slow
def test_digest_distinguishes_local_variables_from_globals(digest):
    """Machines run the same script with different paths and names."""
    source = """
def mine(beta=1.0):
    data = [name for name in range(3)]
    try:
        return lambda peer: (peer, data, beta)
    except OSError as error:
        raise ValueError from error
"""
    local_globals = "\ndata = '/home/ann/x.csv'\nname = peer = error = beta = 'ann'\n"
    assert digest(source + local_globals) == digest(source + local_globals.replace("ann", "bob")) != ""
    for line in ("def mine(rate=rate):\n    return rate", "def mine():\n    global rate\n    rate *= 2"):
        assert digest(f"rate = 1\n{line}") != digest(f"rate = 2\n{line}")
    method = "class mine:\n    def step(self):\n        return step()\n\n\ndef step():\n    return 1\n"
    assert digest(method) != digest(method.replace("return 1", "return 2"))


@pytest.mark.slow
def test_digest_covers_sibling_modules_for_every_import_style(digest):
    changed = HELPER.replace("x / 2", "x / 3")
    assert digest(helper=changed) != digest()
    for line, call in (("import helper", "helper.halved(x)"), ("from helper import *", "halved(x)")):
        source = SOURCE.replace("from helper import halved", line).replace("halved(x)", call)
        assert digest(source, changed) != digest(source)
    local_import = "def mine():\n    from helper import halved\n\n    return halved\n"
    assert digest(local_import, changed) != digest(local_import)


anonymous = lambda x: x  # noqa: E731


def test_lambda_and_builtin_have_no_digest():
    assert hash_function_source(anonymous) == ""
    assert hash_function_source(len) == ""


def test_package_functions_have_no_digest_because_versions_differ():
    assert hash_function_source(import_user_function("torch.nn:Linear")) == ""
    assert hash_function_source(import_user_function("json:loads")) == ""


def test_too_deeply_nested_source_has_no_digest(digest):
    assert digest(f"def mine():\n    return {'+'.join(['1'] * 900)}\n") == ""


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_digest_reflects_imported_source_not_later_edits(tmp_path, encoding):
    """Peers may wait minutes for each other, and the user may edit the file during that time."""
    source, helper = tmp_path / "mine.py", tmp_path / "helper.py"
    source.write_text(SOURCE, encoding=encoding)
    helper.write_text(HELPER)
    function = import_user_function(f"{source}:mine")
    for file, text in ((source, SOURCE.replace("0.5", "0.25")), (helper, HELPER.replace("x / 2", "x / 3"))):
        before = hash_function_source(function)
        assert before != ""
        file.write_text(text, encoding=encoding if file == source else None)
        assert hash_function_source(function) == before
        unload_modified_files()
        function = import_user_function(f"{source}:mine")
        assert hash_function_source(function) != before
