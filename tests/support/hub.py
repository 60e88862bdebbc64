"""Provides pretrained models from huggingface.co. Tests run offline, so `.ci/exhaustive` downloads them first.

python -m tests.support.hub
"""

from pathlib import Path

import pytest

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
_FILES = {
    MINILM: ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json", "vocab.txt"),
}


def model_folder(name):
    """Return the folder of a downloaded model, or skip the test."""
    from huggingface_hub import try_to_load_from_cache

    paths = [try_to_load_from_cache(name, file) for file in _FILES[name]]
    if not all(isinstance(path, str) for path in paths):
        pytest.skip(f"{name} is not downloaded. Run `python -m {__name__}`.")
    return Path(paths[0]).parent


if __name__ == "__main__":
    from huggingface_hub import hf_hub_download

    for name, files in _FILES.items():
        for file in files:
            hf_hub_download(name, file)
