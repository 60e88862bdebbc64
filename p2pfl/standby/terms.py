"""Defines what an owner allows, and checks a run against it.

A machine checks every run before it imports, reads or writes anything. The submitter applies the same check to each
machine's offer, and so names a machine that does not fit before the first run.
"""

import hashlib
import re
from collections.abc import Mapping

import msgspec

from p2pfl.grid.policy.policy import DatasetPolicy
from p2pfl.recipe.read_options import read_options
from p2pfl.recipe.settings import NetworkSettings
from p2pfl.recipe.user_code.loading import PLUGIN_SETTINGS
from p2pfl.specs import is_function_reference, parse_name, plugins
from p2pfl.specs.dataset_names import CHATS, HEART, QUADRATIC, SPOKEN_DIGITS, TORCHVISION_NAMES
from p2pfl.standby.messages import OWN_DATA, Offer, RunSpec
from p2pfl.types import PeerId, Setting

OWNER_POLICY = DatasetPolicy()  # its minimum sizes also apply to a machine with its own data
_MAX_VALIDATION = 0.5  # a larger fraction would leave too few samples to train on
_ALL_CLASSES = "it trains on all classes of the data. Remove --classes"
CODE_SETTINGS = ("model", *PLUGIN_SETTINGS)
_NAMES_WITH_OPTIONS = "|".join((QUADRATIC, HEART, SPOKEN_DIGITS, CHATS, *TORCHVISION_NAMES))
_OPTION = r"(?!file=)\w+=[\w+-]*(\.[\de+-]+)?"  # a word or a number, but no path
_BUILTIN_DATA = re.compile(rf"mnist10k|digits|({_NAMES_WITH_OPTIONS})(:{_OPTION}(,{_OPTION})*)?")
# The child refuses a name that is not built in. Importing the list of names would enlarge the waiting process.
_TOPOLOGY_NAME = re.compile(r"[a-z][a-z0-9-]*")
_LARGE_DATASETS = {*TORCHVISION_NAMES} - {"mnist", "fashion-mnist", "kmnist", "usps", "cifar10", "cifar100", "svhn"}


class Terms(msgspec.Struct, frozen=True, kw_only=True):
    """What the owner of a standby machine allows.

    Attributes:
        folder: The folder that receives one subfolder per run.
        project: The folder whose code a run may name.
        data: The owner's data, the only built-in dataset that is offered, or an empty string for all of them.
        read_settings: How the owner's data is read.
        classes: The classes that the owner accepts in a model, if other machines have classes that this one lacks.
        submitters: The members that may submit runs. If empty, every member may.
        max_hours: The time that runs may take within any 24 hours.
        max_bytes: The size that `folder` may reach.
    """

    folder: str
    project: str | None = None
    data: str = ""
    read_settings: dict[str, Setting] = {}
    classes: tuple[str, ...] = ()
    submitters: frozenset[PeerId] = frozenset()
    max_peers: int = 1
    max_hours: float
    max_bytes: int
    device: str = "auto"

    @property
    def has_own_data(self) -> bool:
        return bool(self.data) and not names_builtin_data(self.data)


def names_builtin_data(data: str) -> bool:
    """Return whether a value of `data` is a built-in dataset whose options name no file."""
    return _BUILTIN_DATA.fullmatch(data) is not None


def hash_columns(settings: Mapping[str, object]) -> str:
    """Return a hash of the options for reading a file, or an empty string if the settings have none."""
    options = read_options(settings)
    return hashlib.blake2b(msgspec.json.encode(options, order="sorted"), digest_size=16).hexdigest() if options else ""


def named_function(text: str) -> str | None:
    """Return the reference to the function that a setting's value would import, if any."""
    if (parsed := plugins.split_function_spec(text)) is not None:
        return parsed[0]
    return text if is_function_reference(text) else None


def named_functions(spec: RunSpec) -> list[str]:
    """Return the references to all code that a run would import."""
    texts = (str(spec.settings.get(key, "")) for key in CODE_SETTINGS)
    return [*filter(None, map(named_function, texts)), *spec.metrics]


def find_misfit(offer: Offer, spec: RunSpec) -> str:
    """Return why a machine with this offer refuses a run, as a clause about the machine, or an empty string."""
    if offer.release != spec.release:
        return f"it has p2pfl {offer.release}, but the submitter has {spec.release}. Install the same release"
    if unknown := sorted(spec.settings.keys() - {*NetworkSettings.__struct_fields__}):
        return f"it accepts no setting {unknown[0]}"
    if spec.settings.get("classes"):
        return _ALL_CLASSES
    for function in named_functions(spec):
        if function not in offer.code.functions:
            return f"its owner has not offered {function}. Start it with a project that defines this function"
    topology = str(spec.settings.get("topology", NetworkSettings().topology))
    if not _TOPOLOGY_NAME.fullmatch(parse_name(topology)) or named_function(topology) or "files=" in topology:
        return "it reads no topology from a file or a function"
    return _find_data_misfit(offer, spec)


def _find_data_misfit(offer: Offer, spec: RunSpec) -> str:
    if offer.data != OWN_DATA:
        if spec.data == OWN_DATA:
            return "it has no data of its own"
        if not names_builtin_data(spec.data) or offer.data not in ("", spec.data):
            return f"it offers only {offer.data or 'built-in data'}"
        if not offer.data and parse_name(spec.data) in _LARGE_DATASETS:
            return f"{spec.data} is a large download, which its owner must allow with --data {spec.data}"
        return ""
    if spec.data != OWN_DATA:
        return f"it offers only its own data (--data {OWN_DATA})"
    if spec.columns not in ("", offer.columns):
        return "its owner has fixed other columns. Remove --target and the other options for reading the data"
    return find_training_misfit(spec.settings, spec.validation)


def find_training_misfit(settings: Mapping[str, Setting], validation: float) -> str:
    """Return why a machine does not train on its own data with these settings, or an empty string."""
    if settings.get("epsilon") or settings.get("noise"):
        return "it returns scores of its data without noise, which no epsilon would cover. Use p2pfl propose instead"
    if settings.get("alpha"):
        return "it trains on all of its own data, so alpha does not apply"
    if settings.get("classes"):
        return _ALL_CLASSES
    batch_size = settings.get("batch_size", NetworkSettings().batch_size)
    if not isinstance(batch_size, int) or batch_size < OWNER_POLICY.min_batch:
        return f"smaller batches would reveal its samples, so set --batch-size to at least {OWNER_POLICY.min_batch}"
    if needs_drop_last(settings) and not settings.get("drop_last"):
        return "a round could consist of the short last batch of an epoch. Add --drop-last"
    if validation > _MAX_VALIDATION:
        return f"it holds out at most {_MAX_VALIDATION:.0%} of its samples. Lower --validation"
    return ""


def needs_drop_last(settings: Mapping[str, Setting]) -> bool:
    """Return whether a round is one batch, which for an owner's data must never be the short last one of an epoch."""
    return settings.get("steps") == 1
