"""Train a tiny Faster R-CNN from torchvision on three peers.

python examples/own_model/detection.py [ROUNDS]

The model takes a list of images and their boxes, and returns its own losses. The images are synthetic.
"""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader
from torchvision.models.detection import faster_rcnn, rpn
from torchvision.ops import MultiScaleRoIAlign

import p2pfl

rounds = int(sys.argv[1]) if len(sys.argv) > 1 else 6


def sample() -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
    """Return a noisy image of random width with a red or green square, and the square's box and class."""
    (top, left), color = torch.randint(24, (2,)).tolist(), int(torch.randint(2, ()))
    image = 0.2 * torch.rand(3, 48, int(torch.randint(40, 49, ())))
    image[color, top : top + 16, left : left + 16] += 0.8
    return image, {"boxes": torch.tensor([[left, top, left + 16.0, top + 16]]), "labels": torch.tensor([1 + color])}


def loader(samples: int) -> DataLoader:
    return DataLoader([sample() for _ in range(samples)], 4, collate_fn=lambda batch: tuple(zip(*batch, strict=True)))


def detector() -> nn.Module:
    backbone = nn.Sequential(nn.Conv2d(3, 16, 5, 4, 2), nn.ReLU(), nn.Conv2d(16, 16, 3, 2, 1), nn.ReLU())
    backbone.out_channels = 16
    return faster_rcnn.FasterRCNN(
        backbone,
        min_size=48,
        max_size=48,
        rpn_anchor_generator=rpn.AnchorGenerator(((16,),), ((1.0,),)),
        box_roi_pool=MultiScaleRoIAlign(["0"], 3, 1),
        box_head=faster_rcnn.TwoMLPHead(16 * 3 * 3, 32),
        box_predictor=faster_rcnn.FastRCNNPredictor(32, 3),
    )


torch.manual_seed(0)
network, test = p2pfl.LocalNetwork(batch_size=4, optimizer="adam", lr=0.005), loader(16)
for name in ["north", "south", "west"]:
    network.add(name, detector(), loader(32), test)

for name, result in network.run(rounds=rounds).items():
    print(f"{name}: test loss {result.history[0].test_loss:.3f} -> {result.loss:.3f}")
