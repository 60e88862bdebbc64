"""Renders hand-drawn strokes as images in the style of digit and letter datasets such as MNIST.

As in MNIST, every character is scaled to the same size and centered, regardless of its size and position on the canvas.
The lines are drawn after scaling, so their width does not depend on the size of the original drawing.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

Stroke: TypeAlias = Sequence[Sequence[float]]  # (x, y) points in any unit, with y pointing down

_SUPERSAMPLING = 16  # canvas points per image pixel along each side


@dataclass(frozen=True)
class DrawingStyle:
    """The geometry of the characters in an image dataset, in pixels."""

    size: int  # image height and width
    box_size: float  # longer side of a character's bounding box
    line_width: float  # line width
    center_by_mass: bool = True  # center by the center of mass instead of the bounding box
    is_bundled: bool = False  # the images ship with a library, so samples are always available


STYLES: Mapping[str, DrawingStyle] = {
    "mnist10k": DrawingStyle(size=28, box_size=20, line_width=2.6, is_bundled=True),
    "mnist": DrawingStyle(size=28, box_size=20, line_width=2.6),
    "qmnist": DrawingStyle(size=28, box_size=20, line_width=2.6),
    "emnist": DrawingStyle(size=28, box_size=24, line_width=3.2, center_by_mass=False),
    "digits": DrawingStyle(size=8, box_size=8, line_width=1.1, center_by_mass=False, is_bundled=True),
}


def render_strokes(strokes: Sequence[Stroke], dataset_name: str) -> npt.NDArray[np.uint8]:
    """Render strokes as an image of shape [1, height, width], with bright lines on a black background.

    `dataset_name` names the dataset in `STYLES` whose style is used. A stroke with a single point becomes a dot.
    Without any strokes, the image is black.
    """
    from PIL import Image, ImageDraw

    style = STYLES[dataset_name]
    image = np.zeros((1, style.size, style.size), dtype=np.uint8)
    if not any(len(stroke) for stroke in strokes):
        return image

    # Draw at a higher resolution, scaled so that the strokes just fit on a square canvas.
    points = np.array([point for stroke in strokes for point in stroke], dtype=np.float64)
    low = points.min(axis=0)
    extent = np.ptp(points, axis=0)
    line_width = style.line_width * _SUPERSAMPLING
    longest = float(extent.max())
    scale = (style.box_size * _SUPERSAMPLING - line_width) / longest if longest else 1.0
    side = round(style.box_size * _SUPERSAMPLING)
    canvas = Image.new("L", (side, side))
    draw = ImageDraw.Draw(canvas)
    offset = (side - extent * scale) / 2 - low * scale  # centers the drawing on the canvas
    for stroke in strokes:
        canvas_points = [tuple((np.array(point) * scale + offset).tolist()) for point in stroke]
        draw.line(canvas_points, fill=255, width=round(line_width), joint="curve")
        for x, y in canvas_points:  # round line caps
            draw.ellipse((x - line_width / 2, y - line_width / 2, x + line_width / 2, y + line_width / 2), fill=255)

    # Put the drawing's center in the middle of an area three images wide, so that any shift stays inside it.
    padded = np.zeros((3 * style.size * _SUPERSAMPLING,) * 2, dtype=np.float32)
    center = np.full(2, side / 2)
    ink = np.asarray(canvas, dtype=np.float32)
    if style.center_by_mass:
        coordinates = np.arange(side) + 0.5
        center = np.array([ink.sum(axis=1) @ coordinates, ink.sum(axis=0) @ coordinates]) / ink.sum()
    top, left = (round(1.5 * style.size * _SUPERSAMPLING - coordinate) for coordinate in center)
    padded[top : top + side, left : left + side] = ink

    # Cut out the middle, and average each block of pixels into one.
    crop = slice(style.size * _SUPERSAMPLING, 2 * style.size * _SUPERSAMPLING)
    pixels = padded[crop, crop].reshape(style.size, _SUPERSAMPLING, style.size, _SUPERSAMPLING).mean(axis=(1, 3))
    image[0] = np.clip(np.rint(pixels), 0, 255).astype(np.uint8)
    return image
