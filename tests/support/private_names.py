"""Lists the private names of other libraries that p2pfl uses, finds them in its source, and hides them from it."""

import ast
import pkgutil
import re
import shutil
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from importlib.util import cache_from_source
from pathlib import Path

from tests.support import sources

# What happens without each name. A feature that "refuses" raises an error that contains the name.
EFFECTS = {
    # PyTorch
    "_foreach_add_ _foreach_copy_ _foreach_mul_ _foreach_norm": "a loop over the tensors",
    "_fused_adam_ _fused_adamw_ _fused_sgd_": "the unfused optimizer step",
    "_C _functorch": "simulated image models train one by one; safe graphs unroll recurrent layers",
    "_add_batch_dim _remove_batch_dim": "simulated image models train one by one",
    "_version": "simulated models with custom code or buffers train one by one",
    "_unsafe_view": "vectorized steps are not traced; safe graphs and remote tensors reject the renamed operation",
    "_ops": "vectorized steps are not traced; the export of safe graphs refuses",
    "_schema": "vectorized steps are not traced; safe graphs and DP-SGD with secret noise refuse",
    "_python_dispatch": "DP-SGD with secret noise refuses",
    "_forward_hooks _forward_pre_hooks _backward_hooks _post_accumulate_grad_hooks": "a hook's handle finds the hooks",
    "_hooks": "only the comparisons with the reference step keep a model with hooks from the stacked path",
    "_apply": "a loop casts the tensors; a sendable model does not warn about a GPU",
    "_parameters _buffers _modules": "safe graphs refuse",
    "_make_wrapper_subclass": "remote tensors refuse",
    "_inject_new_class _inject_property": "workers that are not forked refuse parametrized layers",
    "_iterator _shutdown_workers": "after an error, loader workers live as long as its traceback",
    "_orig_mod": "the tensor names of a compiled model keep their prefix",
    "_Options _devices _timeout": "ranks on several machines need a routable host name or GLOO_SOCKET_IFNAME",
    "_get_fp32_precision_state _set_fp32_precision_state": "cuDNN's default precision becomes an explicit setting",
    "_reset_parameters": "a private run cannot draw new weights for attention layers, and refuses if they differ",
    "_dynamo _disable_dynamo": "a slower start",
    # NumPy
    "_bit_generator": "private training refuses a model or dataset that has its own RandomState",
    # aiohttp
    "_create_connection": "connections to other machines are refused",
    "_send_headers_immediately": "the headers of a body travel in their own packet",
    # Lightning and transformers
    "_monitor_candidates _save_topk_checkpoint _save_last_checkpoint": "a warning instead of a further checkpoint",
    "_get_output_dir _save_checkpoint": "a warning instead of a further checkpoint",
    "_load_best_model": "load_best_model_at_end is refused",
    "_schedule_phases": "a trainer that repeats its data refuses a OneCycleLR of the old length",
    "_can_stop_early": "the validation at an early stop scores the latest average, not the common model",
    "_run_early_stopping_check": "GossipCallback refuses early stopping",
    "_average_model _init_n_averaged": "GossipCallback refuses weight averaging",
    # Flower and Ray
    "_partition_by": "a partitioner that divides by a column is refused",
    "_private": "a local Ray cluster is refused",
    # the standard library
    "_forkserver _forkserver_pid _stop": "children start more slowly, or the idle fork server keeps its memory",
    "_config": "loader workers that are not forked cannot import the classes of a user's file",
    "_call_connection_lost": "asyncio logs a harmless error",
    "_asyncio": "the search for random generators takes longer",
    "_abc_impl": "a sweep repeats the runs of a class with an abstract base",
    "_bootstrap _frozen_importlib": "a sweep counts imported files as inputs; a deprecation names another line",
    "_walk": "a sweep does not record the listings of os.walk",
}
NAMES = sorted(name for names in EFFECTS for name in names.split())

# These files compare the names of ATen operations with allowlists, so a renamed operation is rejected.
_OPERATION_TABLES = ("grid/remote/guards.py", "grid/remote/operations.py", "safe_graph/replacements.py")
_OPERATIONS = {"_to_copy"}
_DOCUMENTED = {"_asdict", "_current_frames", "_exit", "_fields", "_getframe", "_replace", "_repr_html_", "_typeshed"}
# Our own names and suffixes that the scan cannot tell from those of other libraries.
_OWN = {"_Drawing", "_cached_call", "_channels", "_children", "_join", "_trained"}
_OWN |= {"_async", "_created", "_p2pfl", "_s", "_tcp", "_test", "_topologies", "_train"}
_NODE_TYPES = {ast.Attribute, ast.ClassDef, ast.Constant, ast.Import, ast.ImportFrom, ast.JoinedStr, ast.keyword}
_PRIVATE = re.compile(r"_(?!\w*__$)_?[A-Za-z]\w*")


def foreign_names(tree: ast.Module, inherited: set[str], *, reads_strings: bool = True) -> set[str]:
    """Return the private names that a module uses but does not define. `self` may also use those in `inherited`."""
    defined = _members(tree)
    global_names = set(_defined_in(tree.body))
    names: set[str] = set()
    fragments: set[ast.AST] = set()
    for node in _nodes(tree):
        if isinstance(node, ast.Attribute) and node.attr.startswith("_"):
            is_on_self = ast.unparse(node.value) in ("self", "cls", "super()")
            if node.attr not in defined and not (is_on_self and node.attr in inherited):
                names.add(node.attr)
        elif isinstance(node, ast.keyword) and node.arg:
            names.add(node.arg)
        elif isinstance(node, ast.JoinedStr):
            fragments.update(node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            is_name = node not in fragments and re.fullmatch(r"[\w.]+", node.value)
            if reads_strings and is_name:
                names.update(set(node.value.split(".")) - defined - global_names)
    for path in _imports(tree).values():
        names.update(path.split("."))
    names.update(_overridden(tree))
    return set(filter(_PRIVATE.fullmatch, names)) - _DOCUMENTED


@cache
def _nodes(tree: ast.AST) -> list[ast.AST]:
    return [node for node in sources.nodes(tree) if type(node) in _NODE_TYPES]


@cache
def _imports(tree: ast.Module) -> dict[str, str]:
    """Return the full path of each name that a module imports from another library."""
    paths = {}
    for node in _nodes(tree):
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            paths.update({alias.asname or alias.name: prefix + alias.name for alias in node.names})
    return {name: path for name, path in paths.items() if not path.startswith("p2pfl")}


@cache
def _members(tree: ast.AST) -> set[str]:
    """Return the private methods and attributes that the classes in a syntax tree define."""
    names = set()
    for node in _nodes(tree):
        if isinstance(node, ast.ClassDef):
            names.update(_defined_in(node.body))
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and ast.unparse(node.value) == "self":
            names.add(node.attr)
    return set(filter(_PRIVATE.fullmatch, names))


def _defined_in(body: list[ast.stmt]) -> Iterator[str]:
    for statement in body:
        targets = getattr(statement, "targets", [getattr(statement, "target", None)])
        yield from (target.id for target in targets if isinstance(target, ast.Name))
        yield getattr(statement, "name", "")


def _overridden(tree: ast.Module) -> Iterator[str]:
    """Yield the private names that a class shares with a base class from another library."""
    for node in _nodes(tree):
        for base in node.bases if isinstance(node, ast.ClassDef) else ():
            first, dot, rest = ast.unparse(base).partition("[")[0].partition(".")
            if first not in _imports(tree):
                continue
            used = _members(node) | {each.attr for each in _nodes(node) if isinstance(each, ast.Attribute)}
            for kind in getattr(pkgutil.resolve_name(_imports(tree)[first] + dot + rest), "__mro__", ()):
                code = getattr(kind.__init__, "__code__", None)
                yield from used & {*vars(kind), *(code.co_names if code else ())}


@cache
def files_by_name() -> Mapping[str, list[str]]:
    """Return the files of the package that use each private name of another library."""
    inherited = set().union(*map(_members, sources.modules().values()))
    files = defaultdict(list)
    for path, tree in sources.modules().items():
        for name in foreign_names(tree, inherited, reads_strings=path not in _OPERATION_TABLES) - _OWN - _OPERATIONS:
            files[name].append(path)
    return dict(files)


class PackageCopy:
    """A copy of p2pfl in a folder. Tests share one, so that its bytecode is compiled only once."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        shutil.copytree(sources.PACKAGE, folder / "p2pfl")
        shutil.copytree(sources.PACKAGE.with_name("topologies"), folder / "topologies")
        self._originals = {path: path.read_text(encoding="utf-8") for path in folder.rglob("*.py")}
        self._texts = dict(self._originals)

    def hide(self, names: Collection[str]) -> None:
        """Add a suffix to exactly these names in the copy's source.

        The copy then misses the names as it would after a library has renamed them, and the library keeps working.
        """
        for path, original in self._originals.items():
            pattern = "|".join(name for name in names if name in original)
            text = re.sub(rf"\b({pattern})\b", r"\1_hidden", original) if pattern else original
            if text != self._texts[path]:
                self._texts[path] = text
                path.write_text(text, encoding="utf-8")
                Path(cache_from_source(path)).unlink(missing_ok=True)  # it misses an edit within the same second
