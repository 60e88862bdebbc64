"""Train torchvision's LR-ASPP segmentation model on three peers.

python examples/own_model/segmentation.py [ROUNDS]

The model returns a dict and has BatchNorm layers. The images are synthetic, and are generated whenever they are read.
"""

import sys

import torch
from torch.utils.data import Dataset
from torchvision.models.segmentation import lraspp_mobilenet_v3_large

import p2pfl

rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 4
UNLABELED = 255


class Squares(Dataset):
    """Noisy images with a red or green square. The top row of each mask has no labels."""

    def __len__(self) -> int:
        return 24

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        image, mask = 0.2 * torch.randn(3, 48, 48), torch.zeros(48, 48, dtype=torch.int64)
        (top, left), color = torch.randint(24, (2,)).tolist(), index % 2
        image[color, top : top + 24, left : left + 24] += 1
        mask[top : top + 24, left : left + 24] = 1 + color
        mask[0] = UNLABELED
        return image, mask


def loss(outputs: dict[str, torch.Tensor], masks: torch.Tensor) -> torch.Tensor:
    return torch.nn.functional.cross_entropy(outputs["out"], masks, ignore_index=UNLABELED)


network = p2pfl.LocalNetwork(batch_size=4, optimizer="adam", lr=0.003, buffers="mix")
for name in ["north", "south", "west"]:
    torch.manual_seed(0)
    model = lraspp_mobilenet_v3_large(weights_backbone=None, num_classes=3)
    for layer in model.modules():
        if isinstance(layer, torch.nn.BatchNorm2d):
            layer.momentum = 0.3  # the default is too slow for such a short run
    network.add(name, model, Squares(), Squares(), loss=loss)

for name, result in network.run(rounds=rounds).items():
    first, last = result.history[0].test_loss, result.loss
    print(f"{name}: test loss {first:.3f} -> {last:.3f}, pixel accuracy {result.accuracy:.3f}")
