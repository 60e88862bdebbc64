"""Hashes the words of a text column, so that sites need no common vocabulary. onnxruntime can do the same.

Source: Weinberger et al., "Feature hashing for large scale multitask learning", 2009.
"""

import re
from functools import cache
from itertools import islice
from typing import TYPE_CHECKING, Any
from unicodedata import normalize

import numpy as np
import numpy.typing as npt

from p2pfl.data.tables.declarations.specification import CODE_BUCKETS
from p2pfl.data.tables.encoding.features import text_key
from p2pfl.data.tables.parsing.numbers import MISSING_MARKERS

if TYPE_CHECKING:
    import pandas as pd

# Chinese and Japanese have no spaces, so each character is a word. The ranges are explicit because \w means something
# else in onnxruntime.
IDEOGRAPH = "[\u3040-\u30ff\u3400-\u9fff]"
WORD_PATTERN = f"[0-9a-z\u00df-\u00f6\u00f8-\u1fff\uac00-\ud7a3]+|{IDEOGRAPH}"
_WORD = re.compile(WORD_PATTERN)
_COLUMN_SHIFT = 7919  # a word has another bucket in each column


def word_keys(cells: "pd.Series[Any]", slots: int) -> npt.NDArray[np.int32]:
    """Return the `text_key` of the first words of each cell, followed by zeros, in the shape [rows, slots]."""
    codes, texts = cells.factorize()
    keys, key_of = np.zeros((len(texts) + 1, slots), np.int32), cache(text_key)
    for row, text in enumerate(map(str, texts)):
        if text not in MISSING_MARKERS:
            words = [key_of(match[0]) for match in islice(_WORD.finditer(normalize("NFKC", text).lower()), slots)]
            keys[row, : len(words)] = words
    return keys.take(codes, axis=0)  # an empty cell has the code -1


def word_buckets(keys: Any, column: int) -> Any:
    """Return the bucket of each key in a NumPy array or a tensor, or 0 where there is no word."""
    buckets = (keys % (CODE_BUCKETS - 1) + column * _COLUMN_SHIFT) % (CODE_BUCKETS - 1) + 1
    has_word = keys != 0
    return buckets * has_word


def count_words(cells: "pd.Series[Any]") -> npt.NDArray[np.int64]:
    """Return the number of words in each non-empty cell."""
    return np.array([len(_WORD.findall(str(cell).lower())) for cell in cells.dropna()], np.int64)
