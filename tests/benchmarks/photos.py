"""Measures the time and peak memory of a simulation on 200 and on 2,000 photos of 12 megapixels.

Usage: python tests/benchmarks/photos.py [IMAGE_SIZE]
"""

import os
import pty
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
from PIL import Image

DISTINCT_PHOTOS = 10


def write_photos(folder: Path) -> list[Path]:
    """Write JPEG files of 4032×3024 pixels and about 3 MB, as a phone does."""
    random, files = np.random.default_rng(0), []
    for index in range(DISTINCT_PHOTOS):
        pixels = random.integers(0, 128, (756, 1008, 3), dtype=np.uint8) + np.uint8(100 * (index % 2))
        files.append(folder / f"{index}.jpg")
        Image.fromarray(pixels).resize((4032, 3024)).save(files[-1], quality=85)
    return files


def measure(folder: Path, photos: list[Path], count: int, size: str) -> None:
    """Simulate two peers in a terminal on `count` hard links to the photos, and print the measurements."""
    for index in range(count):
        link = folder / "photos" / "ab"[index % 2] / f"{index}.jpg"
        link.parent.mkdir(parents=True, exist_ok=True)
        link.hardlink_to(photos[index % len(photos)])
    arguments = f"simulate --data photos --image-size {size} --peers 2 --rounds 1 --out run".split()
    terminal, device = pty.openpty()
    start, output = time.monotonic(), b""
    process = subprocess.Popen(
        [Path(sys.executable).with_name("p2pfl"), *arguments], cwd=folder, stdout=device, stderr=device
    )
    os.close(device)
    with suppress(OSError):  # Linux reports the end of a terminal's output as an error
        while chunk := os.read(terminal, 1 << 16):
            output += chunk
    _, status, usage = os.wait4(process.pid, 0)
    if status:
        sys.exit(output.decode())
    print(
        f"{count:5,} photos: {time.monotonic() - start:5.1f} s, {usage.ru_maxrss * 1024 / 1e9:.2f} GB, "
        f"{output.count(b'reading images [')} updates of the progress bar"
    )


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        originals = write_photos(Path(temporary))
        print(f"each photo has {originals[0].stat().st_size / 1e6:.1f} MB")
        for number in (200, 2000):
            measure(Path(temporary, str(number)), originals, number, sys.argv[1] if sys.argv[1:] else "64")
