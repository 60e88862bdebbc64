"""Attacks that a Byzantine peer can run without knowing the models of other peers."""

from p2pfl.averaging.attacks.attack import Attack, AttackContext, AttackFunction, Memory, replace_byzantine_rows
from p2pfl.errors import RecipeError
from p2pfl.lazy_torch import Tensor, torch
from p2pfl.seeds import derive_seed


def sign_flip() -> Attack:
    """Send the model with the sign of every parameter flipped.

    Source: Li et al., "RSA: Byzantine-robust stochastic aggregation methods for distributed learning from heterogeneous
        datasets", AAAI 2019, section 5.
    """
    return Attack("sign-flip", _scaling_attack(-1.0))


def scaled_reverse(scale: float = 5.0) -> Attack:
    """Send the model with the sign of every parameter flipped, multiplied by `scale`.

    Source: Rajput et al., "DETOX: a redundancy-based framework for faster and more robust gradient aggregation",
        NeurIPS 2019, section 5 (reversed gradient).
    """
    if scale <= 0:
        raise RecipeError(f"scaled-reverse: scale must be greater than 0, got {scale:g}")
    return Attack("scaled-reverse", _scaling_attack(-scale))


def _scaling_attack(factor: float) -> AttackFunction:
    return lambda context, memory: (replace_byzantine_rows(context, factor * context.models), memory)


def gaussian(deviation: float = 1.0) -> Attack:
    """Send zero-mean Gaussian noise instead of a model.

    The noise has standard deviation `deviation` and is drawn independently for each round and peer.

    Source: Blanchard et al., "Machine learning with adversaries: Byzantine tolerant gradient descent", NeurIPS 2017,
        section 6.
    """
    if deviation <= 0:
        raise RecipeError(f"gaussian: deviation must be greater than 0, got {deviation:g}")

    def forge(context: AttackContext, memory: Memory) -> tuple[Tensor, Memory]:
        sent = context.models.clone()
        for attacker in context.is_byzantine.nonzero().flatten().tolist():
            key = derive_seed(context.seed, "gaussian lie", context.seats[attacker], context.round)
            noise = torch.randn(sent.shape[1], generator=torch.Generator().manual_seed(key), dtype=sent.dtype)
            sent[attacker] = deviation * noise
        return sent, memory

    return Attack("gaussian", forge)


def replay() -> Attack:
    """Send the initial model in every round instead of the current model."""

    def forge(context: AttackContext, memory: Memory) -> tuple[Tensor, Memory]:
        initial_models = memory.get("first", context.models)
        return replace_byzantine_rows(context, initial_models), {
            "first": initial_models.clone() if initial_models is context.models else initial_models
        }

    return Attack("replay", forge)


def label_flip() -> Attack:
    """Train on flipped class labels and send the resulting model.

    The first class is swapped with the last, the second with the second to last, and so on.

    Source: Tolpegin et al., "Data poisoning attacks against federated learning systems", ESORICS 2020. All labels are
        flipped, as in Karimireddy, He and Jaggi, "Byzantine-robust learning on heterogeneous datasets via bucketing",
        ICLR 2022.
    """
    return Attack("label-flip", lambda context, memory: (context.models, memory), poison_labels=flip_labels)


def flip_labels(labels: Tensor, classes: int) -> Tensor:
    """Reverse the class labels, mapping label i to `classes - 1 - i`."""
    return classes - 1 - labels
