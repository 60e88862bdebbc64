"""Generates synthetic data with a known optimum: each peer minimizes the mean of ½‖x − b‖² over its samples b.

The parameter vector x is a model without inputs (`point`). Gradients are therefore exactly x − b, and runs can be
compared with theory. For Hessians other than the identity, the `hessians` module defines the samples and the loss.
"""

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.examples import JSON, Data, Examples
from p2pfl.data.sources.hessians import HessianLoss, PeerQuadratics, random_quadratics
from p2pfl.data.sources.hessians import read_quadratics as read_functions
from p2pfl.data.sources.quadratic_objective import Objective
from p2pfl.errors import DataError
from p2pfl.recipe.size_limits import check_quadratic_size
from p2pfl.runtime.input_paths import input_path
from p2pfl.seeds import derive_seed
from p2pfl.specs import ParsedSpec, parse
from p2pfl.specs.dataset_names import QUADRATIC

NAME = QUADRATIC
_MAX_OPTION_VALUE = 1 << 31


@dataclass(frozen=True)
class QuadraticOptions:
    """The options of the synthetic quadratic dataset, as in `quadratic:dim=10,groups=16`.

    Attributes:
        dim: The dimension of the parameter vector x.
        groups: The number of peers. Each peer has its own optimum b_i ~ N(0, heterogeneity² · I).
        samples: The number of samples per peer, drawn as b ~ N(b_i, noise² · I).
        heterogeneity: The per-element standard deviation of the peers' optima. With 0, all peers have the same optimum.
        noise: The per-element standard deviation of the samples. The gradient of a step has the standard deviation
            noise / √(batch size).
        seed: The random seed.
        condition: The condition number of the Hessian. The eigenvalues range from 1 / condition to 1, and the
            eigenvectors are random.
        hessian_heterogeneity: The weight, from 0 to 1, of the peer-specific term in each Hessian. With 0, all peers
            have the same Hessian.
        file: An .npz file that defines the functions of all peers, ½ xᵀA_i x − b_iᵀx, by the arrays `A` [peers, dim,
            dim] and `b` [peers, dim]. With a file, `noise` defaults to 0.
    """

    dim: int = 10
    groups: int = 16
    samples: int = 100
    heterogeneity: float = 1.0
    noise: float = 1.0
    seed: int = 0
    condition: float = 1.0
    hessian_heterogeneity: float = 0.0
    file: str = ""


def parse_options(spec: ParsedSpec) -> QuadraticOptions:
    """Parse and validate the options of a `quadratic:key=value` dataset specification.

    Raises:
        DataError: If an option is unknown, or a value has the wrong type or is out of range.
    """
    values: dict[str, int | float | str] = {}
    for key, text in spec.options.items():
        if key not in (*_OPTIONS, _FILE):
            raise DataError(
                f"the dataset {NAME} has no option {key!r}. Valid options: {', '.join((*_OPTIONS, _FILE))}."
            )
        if key == _FILE:
            values[key] = text
            continue
        value_type, minimum, maximum = _OPTIONS[key]
        try:
            value = value_type(text)
        except ValueError:
            value = value_type(-1)
        if not minimum <= value <= maximum:
            bounds = f"of at least {minimum}" if maximum == _MAX_OPTION_VALUE else f"from {minimum} to {maximum}"
            raise DataError(
                f"invalid value {text!r} for the option {key} of the dataset {NAME}. Use "
                f"{_TYPE_DESCRIPTIONS[value_type]} {bounds}."
            )
        values[key] = value
    if _FILE in values:
        conflicting = [key for key in ("dim", "heterogeneity", "condition", "hessian_heterogeneity") if key in values]
        if conflicting:
            raise DataError(
                f"{spec}: the file already defines the quadratic functions. Remove the option {conflicting[0]}."
            )
        values = {"noise": 0.0, "groups": 0} | values
    options = QuadraticOptions(**values)  # type: ignore[arg-type]  # `_OPTIONS` defines the type of each value
    if options.condition > 1 and options.dim == 1:
        raise DataError(
            f"{spec}: with dim=1, the Hessian has a single eigenvalue, so its condition number must be 1. Use a "
            "larger dim."
        )
    if options.hessian_heterogeneity and options.condition == 1:
        raise DataError(
            f"{spec}: hessian_heterogeneity has no effect, because all Hessians are the identity matrix. Add a "
            "condition number above 1, such as condition=10."
        )
    if _has_hessians(options) and options.noise and options.samples % 2:
        raise DataError(
            f"{spec}: samples={options.samples} is odd, but noise is generated in pairs that cancel out. Use an even "
            "number of samples."
        )
    return options


def make_quadratic_dataset(options: QuadraticOptions, name: str = "") -> Data:
    """Generate the synthetic quadratic dataset, with one equal-sized block of training samples per peer.

    The test set has only two points, which have the same mean and the same mean squared distance from the mean as the
    training samples. The test loss at any x is therefore exactly the global objective at x.

    Raises:
        DataError: If the file that defines the functions is invalid, or the dataset would need too much memory.
    """
    name = name or str(
        ParsedSpec(NAME, {key: str(value) for key, value in asdict(options).items() if value != _DEFAULTS[key]})
    )
    check_quadratic_size(options.groups, options.samples, options.dim)
    if _has_hessians(options):
        functions = _build_quadratics(options)
        noise_rng = np.random.default_rng(derive_seed(options.seed, NAME, "noise"))
        train = functions.sample_targets(options.samples, options.noise, noise_rng)
        return _build_data(name, train, functions.global_target(), *functions.minima.shape)
    rng = np.random.default_rng(derive_seed(options.seed, NAME))
    centers = options.heterogeneity * rng.standard_normal((options.groups, 1, options.dim))
    noise = options.noise * rng.standard_normal((options.groups, options.samples, options.dim))
    points = (centers + noise).astype(np.float32).reshape(-1, options.dim)
    mean = points.mean(axis=0, dtype=np.float64)
    offset = np.sqrt(2 * minimum_loss(points))
    test_points = np.stack([mean, mean])
    test_points[0, 0] += offset
    test_points[1, 0] -= offset
    return _build_data(name, points, test_points.astype(np.float32), options.groups, options.dim)


def minimum_loss(points: npt.NDArray[np.float32]) -> float:
    """Compute the minimum loss, which is the mean of ½‖b − b̄‖² over samples b [n, dim] with mean b̄."""
    points64 = points.astype(np.float64)
    return float(0.5 * np.square(points64 - points64.mean(axis=0)).sum(axis=1).mean())


def exact_objective(data: Data, indices: npt.NDArray[np.int64]) -> Objective | None:
    """Return the mean loss over the selected training samples as a closed-form quadratic objective.

    For a dataset with custom Hessians, the result is None unless all samples are selected, because the noise of a
    subset does not sum to zero.
    """
    options = parse_options(parse(data.name))
    if not _has_hessians(options):
        points = data.train.targets.numpy()[indices]
        return Objective(points.mean(axis=0, dtype=np.float64), minimum_loss(points))
    return (
        _build_quadratics(options).objective if np.array_equal(np.sort(indices), np.arange(len(data.train))) else None
    )


def half_squared_distance(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Compute half the squared Euclidean distance between outputs and targets [k, dim], averaged over the batch."""
    return 0.5 * (outputs - targets.to(outputs.dtype)).square().sum(dim=-1).mean()


def loss_for_dataset(data: str) -> Callable[[torch.Tensor, torch.Tensor], torch.Tensor] | None:
    """Return the loss function for a quadratic dataset name, or None for any other dataset.

    For other datasets, the target type determines the loss.
    """
    if data.partition(":")[0] != NAME:
        return None
    options = parse_options(parse(data))
    return HessianLoss(_build_quadratics(options)) if _has_hessians(options) else half_squared_distance


def _has_hessians(options: QuadraticOptions) -> bool:
    return bool(options.file) or options.condition > 1


def _build_quadratics(options: QuadraticOptions) -> PeerQuadratics:
    if options.file:
        path = input_path(options.file)
        functions = read_functions(path)
        if options.groups not in (0, len(functions.minima)):
            raise DataError(
                f"{path} defines quadratic functions for {len(functions.minima)} peers, but {options.groups} peers "
                "were requested"
            )
        return functions
    return random_quadratics(
        options.groups,
        options.dim,
        heterogeneity=options.heterogeneity,
        condition=options.condition,
        hessian_heterogeneity=options.hessian_heterogeneity,
        rng=np.random.default_rng(derive_seed(options.seed, NAME)),
    )


def _build_data(
    name: str, train: npt.NDArray[np.float32], test: npt.NDArray[np.float32], groups: int, dim: int
) -> Data:
    preparation: Mapping[str, JSON] = {"kind": "array", "shape": [1]}
    return Data(
        name,
        _targets_to_examples(train),
        _targets_to_examples(test),
        "regression",
        (1,),
        dim,
        (),
        preparation,
        groups=groups,
    )


def _targets_to_examples(points: npt.NDArray[np.float32]) -> Examples:
    return Examples(torch.zeros(len(points), 1), torch.from_numpy(points))


_DEFAULTS = asdict(QuadraticOptions())
_FILE = "file"
_OPTIONS: Mapping[str, tuple[Callable[[str | int], int | float], float, float]] = {  # type, minimum, maximum
    "dim": (int, 1, _MAX_OPTION_VALUE),
    "groups": (int, 1, _MAX_OPTION_VALUE),
    "samples": (int, 1, _MAX_OPTION_VALUE),
    "heterogeneity": (float, 0, _MAX_OPTION_VALUE),
    "noise": (float, 0, _MAX_OPTION_VALUE),
    "seed": (int, 0, _MAX_OPTION_VALUE),
    "condition": (float, 1, _MAX_OPTION_VALUE),
    "hessian_heterogeneity": (float, 0, 1),
}
_TYPE_DESCRIPTIONS: Mapping[object, str] = {int: "an integer", float: "a number"}
